"""The events that the shard's state machine (`ShardCore.step`) handles. It returns `effects`.

Events stay within the shard thread. They are not frozen, which would triple the time to make one.
"""

from __future__ import annotations

from dataclasses import dataclass

from tiercluster.cluster.protocol.messages import Kind, Reply, Request, Result, Status
from tiercluster.node.common.cold_messages import ColdAnswer
from tiercluster.node.common.effects import Effect
from tiercluster.node.common.messages import ShardOrder


@dataclass(slots=True)
class Started:
    """The process has started.

    Attributes:
        boot_id: Identifies the machine's boot; see `WallClock`.
        is_cold_starting: The cold process has yet to send `ColdStarted`.
        missed_changes: What the last stop has saved of `StoreClosed`.
    """

    boot_id: str = ""
    is_cold_starting: bool = False
    missed_changes: bytes = b""


@dataclass(slots=True)
class TurnBegan:
    """The event that starts an iteration of the shard's loop, and tells it the wall-clock time.

    ``wall`` is in seconds, and was read at most ``age_s`` seconds ago.
    """

    wall: float
    age_s: float = 0.0


@dataclass(slots=True)
class TurnEnded:
    """An iteration of the shard's loop ends.

    Attributes:
        is_answered: Answers have arrived in this turn, not only requests.
        is_long: The turn has taken so long that the timers should wait for the next.
    """

    is_answered: bool
    is_long: bool = False


@dataclass(slots=True)
class Requested:
    """A request of a client or a peer has arrived.

    Attributes:
        identity: Identifies the connection.
        is_within_connection_limit: False if the node has too many connections, so that this one can
            get the map but no data.
    """

    identity: bytes
    request: Request
    is_within_connection_limit: bool = True


@dataclass(slots=True)
class Intercepted:
    """A response that the I/O layer has decided on itself, and that the shard only has to send.

    Usually it rejects a request that is malformed, forbidden, or dropped because of overload.
    """

    identity: bytes
    rid: int
    kind: Kind
    status: Status
    fields: Result


@dataclass(slots=True)
class PeerReplied:
    """Another node has replied to a request of this node."""

    node: str
    reply: Reply


@dataclass(slots=True)
class ChannelArrived:
    """A connection has been opened to transfer a part of a large value.

    Attributes:
        number: The ticket number that the connection has presented, which identifies the transfer.
        descriptor: The connection's socket. It is valid only while this event is handled.
    """

    number: bytes
    descriptor: int


@dataclass(slots=True)
class NotSent:
    """An outgoing message could not be sent, because its queue was full or its connection down."""

    effect: Effect


Event = (
    Started
    | TurnBegan
    | TurnEnded
    | Requested
    | Intercepted
    | PeerReplied
    | ChannelArrived
    | NotSent
    | ShardOrder
    | ColdAnswer
)
