"""Programs whose messages differ have different versions, and so can say which to upgrade."""

from __future__ import annotations

from dataclasses import is_dataclass
from enum import EnumType
from hashlib import sha256
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, is_typeddict

from tiercluster.cluster.protocol import messages
from tiercluster.common.codec import PROTOCOL, Range, Size, annotations_of
from tiercluster.common.formats import FORMATS
from tiercluster.tiermap import Command, MapState
from tiercluster.tiermap.delta import MapDelta
from tiercluster.tiermap.raft import messages as raft_messages

# By version; never change that of one which others may have.
DIGESTS = {
    2: "25ad4c4f588d2513",
    3: "37452dbb8e4aa31f",
    4: "cb72cfc07539f4c7",
    5: "a79a61f23f0825fd",
    6: "268290961a661252",
    7: "898668c9acad21e7",
    8: "1dd0ebd1066607a6",
    9: "b2a25220ad88f689",
    10: "58bfa94c7d130a06",
    11: "7640fef866e89def",
}
EXCHANGED_FORMATS = "map", "parts", "raft", "values"


def shape_of(kind: Any) -> object:
    """Describe an annotation by its fields, types and limits, alike in each version of Python."""
    origin = get_origin(kind)
    inner = get_args(kind)
    if origin is Annotated:
        return shape_of(inner[0]), [note for note in inner if isinstance(note, Range | Size)]
    if origin in (Union, UnionType):
        return sorted(repr(shape_of(choice)) for choice in inner)
    if origin:
        return origin.__name__, list(map(shape_of, inner))
    if isinstance(kind, EnumType):
        return sorted(map(repr, kind.__members__.values()))
    if isinstance(kind, type) and (is_dataclass(kind) or is_typeddict(kind)):
        return [(name, shape_of(field)) for name, field in annotations_of(kind).items()]
    return repr(kind)


def digest_of_messages() -> str:
    sent: list[Any] = [messages.Refusal, raft_messages.PeerHello, Command, MapState, MapDelta]
    sent += [spec.request for spec in messages.KINDS.values()]
    sent += [kind.reply for kind in messages.Kind]
    sent += [kind for kind in vars(messages).values() if isinstance(kind, EnumType)]
    sent += filter(is_typeddict, vars(raft_messages).values())
    shapes = sorted(repr(shape_of(kind)) for kind in sent)
    formats = [FORMATS[name] for name in EXCHANGED_FORMATS]
    return sha256(repr((shapes, formats)).encode()).hexdigest()[:16]


def test_a_change_of_any_message_has_raised_the_version() -> None:
    digest = digest_of_messages()
    advice = f"raise PROTOCOL in common/codec.py, and record {digest} for it in DIGESTS"
    assert DIGESTS.get(PROTOCOL) == digest, advice
