"""Messages change only by additions, so that the previous release understands all the rest."""

from __future__ import annotations

from dataclasses import fields, is_dataclass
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
# What has been added to the latest version, and by which release. See docs/design/upgrades.md.
ADDED_FIELDS = {"Scan.with_replicas": "0.3.0"}
ADDED_KINDS: dict[str, str] = {}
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
        added = ADDED_KINDS if kind is messages.Kind else {}
        return sorted(repr(value) for name, value in kind.__members__.items() if name not in added)
    if isinstance(kind, type) and (is_dataclass(kind) or is_typeddict(kind)):
        annotations = annotations_of(kind).items()
        return [(name, shape_of(field)) for name, field in annotations if not is_added(kind, name)]
    return repr(kind)


def is_added(cls: Any, name: str) -> bool:
    """Return whether a field is a listed addition, which the codec sends only if it is used."""
    if f"{cls.__name__}.{name}" not in ADDED_FIELDS:
        return False
    last_field = fields(cls)[-1]
    return last_field.name == name and "is_addition" in last_field.metadata


def digest_of_messages() -> str:
    sent: list[Any] = [messages.Refusal, raft_messages.PeerHello, Command, MapState, MapDelta]
    sent += [spec.request for kind, spec in messages.KINDS.items() if kind.name not in ADDED_KINDS]
    sent += [kind.reply for kind in messages.Kind if kind.name not in ADDED_KINDS]
    sent += [kind for kind in vars(messages).values() if isinstance(kind, EnumType)]
    sent += filter(is_typeddict, vars(raft_messages).values())
    shapes = sorted(repr(shape_of(kind)) for kind in sent)
    formats = [FORMATS[name] for name in EXCHANGED_FORMATS]
    return sha256(repr((shapes, formats)).encode()).hexdigest()[:16]


def test_messages_have_changed_only_by_the_listed_additions() -> None:
    advice = "an upgrade could not roll: make the change an addition, and list it above"
    assert DIGESTS[PROTOCOL] == digest_of_messages(), advice
