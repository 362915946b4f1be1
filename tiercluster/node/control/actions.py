"""The events that the coordinator receives, and the actions that it returns."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from tiercluster.cluster.protocol.node_status import NodeStatus
from tiercluster.node.common.messages import ShardOrder, ShardReport
from tiercluster.tiermap import MapState, Member
from tiercluster.tiermap.raft import ConsensusEvent


@dataclass(frozen=True, slots=True)
class StopRequested:
    """An operator or a signal asks for a clean stop."""


@dataclass(frozen=True, slots=True)
class StatusesHeard:
    """The event that delivers the statuses requested by `AskStatuses`, by member id."""

    statuses: Mapping[str, NodeStatus]


@dataclass(frozen=True, slots=True)
class AskStatuses:
    """Ask these members for their statuses. The result arrives as `StatusesHeard`."""

    members: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class TellShard:
    """Put an order into the inbox of this node's shard."""

    order: ShardOrder


@dataclass(frozen=True, slots=True)
class ProposeFrame:
    """Submit an encoded tier map command to the consensus, to be committed."""

    frame: bytes


@dataclass(frozen=True, slots=True)
class AskBarrier:
    """Commit a barrier.

    The result arrives as a `BarrierDone` event with the same ``barrier_id``.
    """

    barrier_id: str


@dataclass(frozen=True, slots=True)
class SubscribeToPeer:
    """Get maps from another member, because this node's Raft worker cannot deliver them.

    Attributes:
        state: The state to start from.
        first: The address to try first; may be empty.
        replaces_current: Switch to ``first`` even if a subscription is running already.
    """

    state: MapState
    first: str = ""
    replaces_current: bool = False


@dataclass(frozen=True, slots=True)
class Unsubscribe:
    """End the subscription to another member, because this node's Raft worker works again."""


@dataclass(frozen=True, slots=True)
class Suspect:
    """Get tier maps from another member, if they currently come from the silent ``node``."""

    node: str


@dataclass(frozen=True, slots=True)
class UseVoters:
    """Start, replace or stop the Raft worker, to match the voters that the map names.

    Attributes:
        state: The state in which the voters, or a pending change of them, have changed.
        is_forced_by_us: This process made the map by a forced reconfiguration. No earlier process
            can have voted under that map, so the new worker may vote at once.
    """

    state: MapState
    is_forced_by_us: bool = False


@dataclass(frozen=True, slots=True)
class BecomeReady:
    """Tell whoever started this process that the node has started successfully."""


@dataclass(frozen=True, slots=True)
class Finish:
    """Stop the consensus and end the process.

    Attributes:
        ok: False if a worker failed.
        refusal: Why the cluster rejects this node; empty after an ordinary stop.
    """

    ok: bool
    refusal: str = ""


@dataclass(frozen=True, slots=True)
class Log:
    """Write a log line. ``level`` is the name of a `logging` level, in lower case."""

    level: str
    event: str
    facts: tuple[tuple[str, object], ...] = ()


def log(level: str, event: str, **facts: object) -> Log:
    """Return the action that writes a log line, with ``facts`` as its fields."""
    return Log(level, event, tuple(facts.items()))


Action = (
    TellShard
    | ProposeFrame
    | AskBarrier
    | AskStatuses
    | SubscribeToPeer
    | Unsubscribe
    | Suspect
    | UseVoters
    | BecomeReady
    | Finish
    | Log
)
ControlEvent = ShardReport | ConsensusEvent[Any] | StopRequested | StatusesHeard
