"""The messages between members: one CBOR array for each, with every field checked.

    [version, "hello", cluster, sender, session, echo, term, last_index, applied, digest,
     group, founded, voters, address]
    [version, "raft", sender's session, receiver's session, kind, field, ...]

``decode`` returns a message or raises ValueError. The fields of a Raft message have the types that
the library relies on, so a hostile message cannot make the library raise.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import astuple, dataclass
from itertools import pairwise
from typing import Any

from tiercluster.tiermap import PROTOCOL
from tiercluster.tiermap.encoding import cbor

from .settings import MAX_MESSAGE_BYTES

MAX_TEXT = 256
MAX_COUNT = 2**63 - 1

Body = dict[str, Any]  # a message as pysyncobj sends and receives it


class OtherRaftProtocol(ValueError):
    """A message in another version of the protocol."""

    def __init__(self, version: int) -> None:
        super().__init__(f"protocol {version}, this node speaks {PROTOCOL}")
        self.version = version


@dataclass(frozen=True, slots=True)
class PeerHello:
    """Sent to each peer after a change, and now and then. A session lasts as long as its process,
    or less. ``echo`` is the receiver's session as the sender knows it, 0 if unknown.
    ``applied`` and ``digest`` let members compare their states. ``group``: see groups.py;
    ``founded``: see `Application`. ``voters``: a checksum of the ids that the sender counts;
    ``address``: where it is reached, if it says."""

    cluster: str
    sender: str
    session: int
    echo: int
    term: int
    last_index: int
    applied: int = 0
    digest: str = ""
    group: int = 0
    founded: str = ""
    voters: int = 0
    address: str = ""


@dataclass(frozen=True, slots=True)
class Raft:
    """A message of the consensus, valid only between these two sessions."""

    session: int
    to_session: int
    body: Body


def _count(value: object) -> bool:
    return type(value) is int and 0 <= value <= MAX_COUNT


def _optional_count(value: object) -> bool:
    return value is None or _count(value)


def _text(value: object) -> bool:
    return type(value) is str and len(value) <= MAX_TEXT


def _flag(value: object) -> bool:
    return type(value) is bool


def _bytes(value: object) -> bool:
    return type(value) is bytes


def _entry(value: object) -> bool:
    return (
        type(value) is list
        and len(value) == 3
        and _bytes(value[0])
        and len(value[0]) > 0
        and _count(value[1])
        and _count(value[2])
    )


def _entries(value: object) -> bool:
    """Log entries with consecutive indices."""
    return (
        type(value) is list
        and all(_entry(entry) for entry in value)
        and all(b[1] == a[1] + 1 for a, b in pairwise(value))
    )


def _chunk(value: object) -> bool:
    if value is None:
        return True
    return (
        type(value) is list
        and len(value) == 3
        and _bytes(value[0])
        and _flag(value[1])
        and _flag(value[2])
    )


Check = Callable[[object], bool]

# kind on the wire -> (type in the library, fields in their order)
SHAPES: dict[str, tuple[str, dict[str, Check]]] = {
    "pre_vote": (
        "pre_vote",
        {"round": _count, "last_log_index": _count, "last_log_term": _count},
    ),
    "pre_vote_answer": ("pre_vote_answer", {"round": _count, "term": _count, "granted": _flag}),
    "request_vote": (
        "request_vote",
        {"term": _count, "last_log_index": _count, "last_log_term": _count},
    ),
    "response_vote": ("response_vote", {"term": _count}),
    "append": (
        "append_entries",
        {
            "term": _count,
            "commit_index": _count,
            "entries": _entries,
            "prevLogIdx": _optional_count,
            "prevLogTerm": _optional_count,
        },
    ),
    "snapshot": ("append_entries", {"term": _count, "commit_index": _count, "serialized": _chunk}),
    "next": (
        "next_node_idx",
        {"next_node_idx": _count, "reset": _flag, "success": _flag, "term": _count},
    ),
    "command": ("apply_command", {"command": _bytes}),
    "command_asked": ("apply_command", {"command": _bytes, "request_id": _count}),
    "command_taken": (
        "apply_command_response",
        {"request_id": _count, "log_idx": _count, "log_term": _count},
    ),
    "command_refused": ("apply_command_response", {"request_id": _count, "error": _count}),
}

_KIND_OF = {
    (library_type, frozenset(fields)): kind for kind, (library_type, fields) in SHAPES.items()
}

_HELLO: tuple[Check, ...] = (_text, _text, *[_count] * 5, _text, _count, _text, _count, _text)


def encode_hello(hello: PeerHello) -> bytes:
    return cbor.dumps([PROTOCOL, "hello", *astuple(hello)])


def encode_raft(session: int, to_session: int, body: Body) -> bytes:
    """KeyError for a message of the library that this protocol does not know."""
    kind = _KIND_OF[body["type"], frozenset(body) - {"type"}]
    fields = [body[name] for name in SHAPES[kind][1]]
    return cbor.dumps([PROTOCOL, "raft", session, to_session, kind, *fields])


def decode(data: bytes) -> PeerHello | Raft:
    """ValueError for anything but a valid message; OtherRaftProtocol if it has another version."""
    match cbor.loads(data, MAX_MESSAGE_BYTES):
        case [int(version), str(_), *_] if version != PROTOCOL:
            raise OtherRaftProtocol(version)
        case [int(_), "hello", *rest]:
            return PeerHello(*_checked(rest, _HELLO))
        case [int(_), "raft", session, to_session, str(kind), *rest] if kind in SHAPES:
            _checked([session, to_session], (_count, _count))
            library_type, fields = SHAPES[kind]
            values = _checked(rest, tuple(fields.values()))
            return Raft(
                session,
                to_session,
                {"type": library_type, **dict(zip(fields, values, strict=True))},
            )
        case _:
            raise ValueError("not a message of this protocol")


def _checked(values: list[Any], checks: tuple[Check, ...]) -> list[Any]:
    if len(values) != len(checks):
        raise ValueError(f"{len(values)} fields, {len(checks)} are needed")
    for value, check in zip(values, checks, strict=True):
        if not check(value):
            raise ValueError(f"a field is wrong: {check.__name__}")
    return values
