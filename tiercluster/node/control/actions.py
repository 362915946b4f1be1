"""The events that the coordinator receives, and the actions that it returns."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from tiercluster.node.messages import ShardOrder, ShardReport
from tiercluster.tiermap import MapState
from tiercluster.tiermap.raft import ConsensusEvent


@dataclass(frozen=True, slots=True)
class StopRequested:
    """An operator or a signal asks for a clean stop."""


@dataclass(frozen=True, slots=True)
class TellShard:
    order: ShardOrder


@dataclass(frozen=True, slots=True)
class ProposeFrame:
    """Propose an encoded command."""

    frame: bytes


@dataclass(frozen=True, slots=True)
class AskBarrier:
    token: str


@dataclass(frozen=True, slots=True)
class SubscribeToFeed:
    """Follow another member, starting from ``state``: our Raft worker is out, or the leader does
    not reach it. ``first``: the address to try first, if any; ``anew``: even if another
    member is being followed."""

    state: MapState
    first: str = ""
    anew: bool = False


@dataclass(frozen=True, slots=True)
class LeaveFeed:
    """Our own Raft worker takes part again: go back to it."""


@dataclass(frozen=True, slots=True)
class Suspect:
    """This member does not answer our pings: do not wait for maps from it."""

    node: str


@dataclass(frozen=True, slots=True)
class UseVoters:
    """The map has news of the voters: vote with them, follow them, or learn to be one.
    ``is_ours``: this process has made the map, so it can have promised nothing under it."""

    state: MapState
    is_ours: bool = False


@dataclass(frozen=True, slots=True)
class BecomeReady:
    """Announce that this node is ready."""


@dataclass(frozen=True, slots=True)
class Finish:
    """Stop the consensus and end the process. ``ok``: False if a worker failed. ``refusal``: why
    the cluster rejects this node, if it does."""

    ok: bool
    refusal: str = ""


@dataclass(frozen=True, slots=True)
class Log:
    """The log line of one decision; ``level`` as in logging."""

    level: str
    event: str
    facts: tuple[tuple[str, object], ...] = ()


def log(level: str, event: str, **facts: object) -> Log:
    return Log(level, event, tuple(facts.items()))


Action = (
    TellShard
    | ProposeFrame
    | AskBarrier
    | SubscribeToFeed
    | LeaveFeed
    | Suspect
    | UseVoters
    | BecomeReady
    | Finish
    | Log
)
ControlEvent = ShardReport | ConsensusEvent[Any] | StopRequested
