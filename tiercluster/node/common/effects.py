"""Defines the effects, such as messages to send, that a shard's components collect in an outbox.

    any component of the shard --> Outbox --the end of `ShardCore.step`--> Effect: for the shell
                                ^                  \\--> InnerEffect: `Requests.complete`
                                '------------------------------------------'

No component calls back into the request path while it is in the middle of a change. It appends an
`InnerEffect` instead. Effects are carried out in order. They stay within one thread, so they are
not frozen.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import (
    UNBOUND,
    Ack,
    Fields,
    Kind,
    Reply,
    Result,
    Sender,
    Status,
)
from tiercluster.operations.parts import Manifest
from tiercluster.tiermap import TierMap

from .cold_messages import ColdCommand
from .messages import ShardReport

Answer = tuple[Status, Result, bytes]  # the last is the body
ACK: Answer = Status.OK, Ack(), b""


@dataclass(slots=True)
class Origin:
    """The sender and context of a request, kept until the request is answered.

    Attributes:
        identity: Identifies the connection.
        rid: The request's id.
        deadline: In monotonic seconds; 0 for none.
        client: Set only for writes, whose answers are remembered under this id for retries.
        admitted_version: The map version under which the request was admitted.
        first_attempt_rid: For the retry of a SET, the id of the first request.
        earlier_versions: For the retry of a SET, the versions that earlier attempts have already
            stored (`Retries.earlier_versions`).
    """

    identity: bytes
    rid: int
    kind: Kind
    deadline: float = 0.0
    client: bytes | None = None
    keys: Sequence[bytes] = ()
    admitted_version: int = 0
    first_attempt_rid: int = 0
    earlier_versions: Sequence[int] = ()
    # The write is not idempotent, and an earlier owner of its keys may have applied it.
    is_in_doubt: bool = False
    # The answer has already waited for a disk commit, and does not wait for another.
    has_awaited_ledger: bool = False
    remembered_until: float = 0.0  # of a write: until when it is remembered for its retries
    # The result that was not sent, because its disk commit did not finish in time.
    withheld_result: Result | None = None
    claims: Sequence[int] = ()  # the ``claims`` field of the request, if it is a `Get`
    sender: Sender = UNBOUND  # of a `Get`
    # The manifests in the answer that are to be replaced by their values, each with its index.
    manifests: Sequence[tuple[int, Manifest]] = ()
    waits_until: float = 0.0  # the sender's deadline after the last WAITING, if it was sent one
    counted_at: float = 0.0  # when it came, if the background budget has counted it


@dataclass(slots=True)
class LateAnswer:
    """The answer to a request that had to wait, as for a disk or a replica."""

    origin: Origin
    status: Status
    fields: Result
    body: bytes


@dataclass(slots=True)
class Release:
    """Send an answer that was held for the replicas' confirmation.

    Attributes:
        is_good: False if the confirmation may never come, so that the request must be refused.
    """

    origin: Origin
    answered: Answer
    is_good: bool


@dataclass(slots=True)
class Remembered:
    """The answer to a write that another node applied, kept in case the client retries it here."""

    client: bytes
    rid: int
    left_s: float
    fields: Result
    slot: int


@dataclass(slots=True)
class ToItself:
    """A request from this node to itself, in place of a `ToPeer`. It is checked like any other."""

    kind: Kind
    fields: Fields
    request_id: int


@dataclass(slots=True)
class FromItself:
    """The reply to a `ToItself`."""

    reply: Reply


class SetKeys(NamedTuple):
    """The keys and versions that a SET has stored, kept so that a retry is not applied again.

    Attributes:
        rid: The request id of the SET's first attempt.
        left_s: The seconds for which a retry may still arrive.
    """

    client: bytes
    rid: int
    left_s: float
    keys: Sequence[bytes]
    versions: Sequence[int]


@dataclass(slots=True)
class ToCold:
    """A command for the cold process."""

    command: ColdCommand


@dataclass(slots=True)
class ToPeer:
    """Send a request to another node.

    ``request_id`` is passed to `PeerRequests.finish` with the reply, or with
    None if the request has failed.
    """

    node: str
    kind: Kind
    fields: Fields
    body: bytes
    request_id: int


@dataclass(slots=True)
class ToControl:
    """A report for the control worker."""

    report: ShardReport


@dataclass(slots=True)
class ToClient:
    """Send a reply or an unsolicited message to the client on the connection ``identity``."""

    identity: bytes
    reply: Reply


@dataclass(slots=True)
class LinkPeers:
    """Connect to the nodes of this map, and disconnect from all others."""

    tier_map: TierMap


Effect = ToClient | ToCold | ToPeer | ToControl | LinkPeers
InnerEffect = LateAnswer | Release | Remembered | SetKeys | ToItself | FromItself


class Outbox(list[Effect | InnerEffect]):
    """The effects that the shard produces while it handles one event.

    Every component of the shard appends to this one list, instead of doing I/O itself.
    """

    __slots__ = ()

    def answer(self, origin: Origin, answer: Answer) -> None:
        self.append(LateAnswer(origin, *answer))

    def cold(self, command: ColdCommand) -> None:
        self.append(ToCold(command))

    def control(self, report: ShardReport) -> None:
        self.append(ToControl(report))
