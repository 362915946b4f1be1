"""The messages between members: one CBOR array for each, with every field checked.

    [version, "hello", cluster, sender, session, echo, term, last_index, applied, digest,
     group, founded, voters, address]
    [version, "raft", sender's session, receiver's session, kind, field, ...]

``decode`` returns a message or raises ValueError. The fields of a Raft message have the types that
the library relies on, so a hostile message cannot make the library raise.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, Any, TypedDict

from tiercluster.common.codec import (
    PROTOCOL,
    Size,
    Unsigned,
    dumps,
    form_of,
    from_plain,
    loads,
    to_plain,
)

from .settings import MAX_MESSAGE_BYTES

Text = Annotated[str, Size(256)]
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

    cluster: Text
    sender: Text
    session: Unsigned
    echo: Unsigned
    term: Unsigned
    last_index: Unsigned
    applied: Unsigned = 0
    digest: Text = ""
    group: Unsigned = 0
    founded: Text = ""
    voters: Unsigned = 0
    address: Text = ""


@dataclass(frozen=True, slots=True)
class Raft:
    """A message of the consensus, valid only between these two sessions."""

    session: int
    to_session: int
    body: Body


# --- The library's messages, without their "type" -------------------------------------------------

LogEntry = tuple[Annotated[bytes, Size(MAX_MESSAGE_BYTES, least=1)], Unsigned, Unsigned]


def _check_consecutive(entries: tuple[LogEntry, ...]) -> None:
    if any(later != index + 1 for (_, index, _), (_, later, _) in pairwise(entries)):
        raise ValueError("the indices of log entries are not consecutive")


class PreVote(TypedDict):
    round: Unsigned
    last_log_index: Unsigned
    last_log_term: Unsigned


class PreVoteAnswer(TypedDict):
    round: Unsigned
    term: Unsigned
    granted: bool


class RequestVote(TypedDict):
    term: Unsigned
    last_log_index: Unsigned
    last_log_term: Unsigned


class VoteGranted(TypedDict):
    term: Unsigned


class AppendEntries(TypedDict):
    term: Unsigned
    commit_index: Unsigned
    entries: Annotated[tuple[LogEntry, ...], _check_consecutive]  # command, index, term
    prevLogIdx: Unsigned | None
    prevLogTerm: Unsigned | None


class InstallSnapshot(TypedDict):
    term: Unsigned
    commit_index: Unsigned
    serialized: tuple[bytes, bool, bool] | None  # a chunk, and whether it is the first and the last


class NextIndex(TypedDict):
    next_node_idx: Unsigned
    reset: bool
    success: bool
    term: Unsigned


class Proposal(TypedDict):
    command: bytes


class NumberedProposal(Proposal):
    request_id: Unsigned


class ProposalAppended(TypedDict):
    request_id: Unsigned
    log_idx: Unsigned
    log_term: Unsigned


class ProposalRefused(TypedDict):
    request_id: Unsigned
    error: Unsigned


# For each kind on the wire its type in the library, and its fields. The library tells the messages
# of one type apart by the fields that they have.
_KINDS: dict[str, tuple[str, type]] = {
    "pre_vote": ("pre_vote", PreVote),
    "pre_vote_answer": ("pre_vote_answer", PreVoteAnswer),
    "request_vote": ("request_vote", RequestVote),
    "response_vote": ("response_vote", VoteGranted),
    "append": ("append_entries", AppendEntries),
    "snapshot": ("append_entries", InstallSnapshot),
    "next": ("next_node_idx", NextIndex),
    "command": ("apply_command", Proposal),
    "command_asked": ("apply_command", NumberedProposal),
    "command_taken": ("apply_command_response", ProposalAppended),
    "command_refused": ("apply_command_response", ProposalRefused),
}
_KIND_OF = {
    (library_type, frozenset(("type", *cls.__annotations__))): kind
    for kind, (library_type, cls) in _KINDS.items()
}


def encode_hello(hello: PeerHello) -> bytes:
    return dumps([PROTOCOL, "hello", *to_plain(hello)])


def encode_raft(session: int, to_session: int, body: Body) -> bytes:
    """KeyError for a message of the library that this protocol does not know."""
    kind = _KIND_OF[body["type"], frozenset(body)]
    fields = form_of(_KINDS[kind][1]).plain(body)
    return dumps([PROTOCOL, "raft", session, to_session, kind, *fields])


def decode(data: bytes) -> PeerHello | Raft:
    """ValueError for anything but a valid message; OtherRaftProtocol if it has another version."""
    match loads(data, MAX_MESSAGE_BYTES):
        case [int(version), str(_), *_] if version != PROTOCOL:
            raise OtherRaftProtocol(version)
        case [int(_), "hello", *fields]:
            return from_plain(PeerHello, fields)
        case [int(_), "raft", session, to_session, str(kind), *fields] if kind in _KINDS:
            library_type, cls = _KINDS[kind]
            session, to_session = map(form_of(Unsigned).unpack, (session, to_session))
            return Raft(session, to_session, {"type": library_type, **from_plain(cls, fields)})
        case _:
            raise ValueError("not a message of this protocol")
