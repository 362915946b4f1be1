"""Encodes and validates the messages between Raft members, each as one CBOR array.

    [version, "hello", cluster, sender, session, echo, term, last_index, applied, digest,
     group, cluster_id, voters, address, to]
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
    """The handshake and keep-alive, sent to each peer periodically and after a change.

    Attributes:
        cluster: The cluster's name.
        sender: The sender's node id.
        session: A number that identifies the sender's current run, and rises when it restarts.
        echo: The receiver's session as the sender knows it; 0 if unknown.
        term: The sender's current term.
        last_index: The index of the sender's last log entry.
        applied: The index of the last entry that the sender has applied.
        digest: The hash of the state at ``applied``, by which members compare their states.
        group: The number of the sender's set of voters, which rises when the voters change.
        cluster_id: Distinguishes clusters of the same name; see `Application`.
        voters: A checksum of the ids of the voters that the sender counts.
        address: Where the sender can be reached; may be empty.
        to: The id of the node that the message is meant for.
    """

    cluster: Text
    sender: Text
    session: Unsigned
    echo: Unsigned
    term: Unsigned
    last_index: Unsigned
    applied: Unsigned = 0
    digest: Text = ""
    group: Unsigned = 0
    cluster_id: Text = ""
    voters: Unsigned = 0
    address: Text = ""
    to: Text = ""


@dataclass(frozen=True, slots=True)
class Raft:
    """A Raft message, which is dropped if either side has a new session by the time it arrives."""

    session: int
    to_session: int
    body: Body


# --- The library's messages, without their "type" -------------------------------------------------

LogEntry = tuple[Annotated[bytes, Size(MAX_MESSAGE_BYTES, least=1)], Unsigned, Unsigned]


def _check_consecutive(entries: tuple[LogEntry, ...]) -> None:
    """Raise ValueError unless each log entry's index is one above that of the entry before."""
    indices = [index for _, index, _ in entries]
    if any(later != earlier + 1 for earlier, later in pairwise(indices)):
        raise ValueError("the indices of log entries are not consecutive")


class PreVote(TypedDict):
    """Asks whether the receiver would vote for the sender, without changing any term."""

    round: Unsigned
    last_log_index: Unsigned
    last_log_term: Unsigned


class PreVoteAnswer(TypedDict):
    """Answers a `PreVote`: whether the sender would vote for the asking member in an election.

    ``round`` repeats the number of the request, so that late answers can be ignored.
    """

    round: Unsigned
    term: Unsigned
    granted: bool


class RequestVote(TypedDict):
    """A candidate's request for the receiver's vote in a new term."""

    term: Unsigned
    last_log_index: Unsigned
    last_log_term: Unsigned


class VoteGranted(TypedDict):
    """A vote for the candidate. A refusal is not sent."""

    term: Unsigned


class AppendEntries(TypedDict):
    """Log entries from the leader; a heartbeat if there are none."""

    term: Unsigned
    commit_index: Unsigned
    entries: Annotated[tuple[LogEntry, ...], _check_consecutive]  # command, index, term
    prevLogIdx: Unsigned | None
    prevLogTerm: Unsigned | None


class InstallSnapshot(TypedDict):
    """One chunk of the leader's snapshot, for a follower that needs entries that were trimmed."""

    term: Unsigned
    commit_index: Unsigned
    serialized: tuple[bytes, bool, bool] | None  # a chunk, and whether it is the first and the last


class NextIndex(TypedDict):
    """A follower's acknowledgement of entries, or its request to resend from an earlier index."""

    next_node_idx: Unsigned
    reset: bool
    success: bool
    term: Unsigned


class Proposal(TypedDict):
    """A command that a follower forwards to the leader, without expecting an answer."""

    command: bytes


class NumberedProposal(Proposal):
    """A forwarded command that the leader answers under ``request_id``."""

    request_id: Unsigned


class ProposalAppended(TypedDict):
    """The leader's answer with the log position of a forwarded command, which may yet be lost."""

    request_id: Unsigned
    log_idx: Unsigned
    log_term: Unsigned


class ProposalRefused(TypedDict):
    """The answer that a forwarded command was not appended, with pysyncobj's error code."""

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
    """Encode a message of pysyncobj; raise KeyError if this protocol does not know its kind."""
    kind = _KIND_OF[body["type"], frozenset(body)]
    _, message_class = _KINDS[kind]
    fields = form_of(message_class).plain(body)
    return dumps([PROTOCOL, "raft", session, to_session, kind, *fields])


def decode(data: bytes) -> PeerHello | Raft:
    """Decode and validate a message from another member.

    Raises:
        OtherRaftProtocol: The message is of another protocol version.
        ValueError: The bytes are not a valid message.
    """
    match loads(data, MAX_MESSAGE_BYTES):
        case [int(version), str(_), *_] if version != PROTOCOL:
            raise OtherRaftProtocol(version)
        case [int(_), "hello", *fields]:
            return from_plain(PeerHello, fields)
        case [int(_), "raft", session, to_session, str(kind), *fields] if kind in _KINDS:
            library_type, message_class = _KINDS[kind]
            check_unsigned = form_of(Unsigned).unpack
            return Raft(
                session=check_unsigned(session),
                to_session=check_unsigned(to_session),
                body={"type": library_type, **from_plain(message_class, fields)},
            )
        case _:
            raise ValueError("not a message of this protocol")
