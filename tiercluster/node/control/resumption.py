"""When a stopped cluster serves again. Pure and level-triggered.

    stopped --all awaited members are back, or `start_wait_s` is over--> ResumeCluster

A stop cannot be committed after the quorum has gone, as when voters are stopped one by one. The
last members close their disks all the same, and still serve in the map. So a starting node that may
have found such a map listens first, before it votes anybody out or takes its own old place:

    in doubt --a serving member pings--> the cluster is running
             --none does--> AwaitDisks --> stopped

A few members may run on meanwhile. They must not give up the many either: whoever knows that a
serving member has closed its disk proposes `AwaitDisks` at once. That is the member's next process,
and any node that had no quorum when it heard the goodbye.
"""

from __future__ import annotations

from tiercluster.node.messages import PingReceived
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    STOPPED,
    AwaitDisks,
    Member,
    NodeState,
    ResumeCluster,
    TierMap,
    process_of,
)

from .actions import Action, log
from .failure_detector import LOST
from .proposals import Proposal

LOG_EACH_S = 10.0  # between two log lines about the wait
SUBJECT = "start"  # of its proposals


class Resumption:
    """``is_in_doubt``: this node must report nobody yet; ``holds_join``: nor join."""

    def __init__(self, settings: NodeSettings) -> None:
        self._settings = settings
        self._heard: dict[str, str] = {}  # incarnations
        self._closed: dict[str, str] = {}  # those that said goodbye while there was no quorum
        self._knows_of_disks = False
        self._doubts_since: float | None = None
        self._is_sure = self.holds_join = self._follows_stop = False
        self._waits_since: float | None = None
        self._log_at = 0.0

    @property
    def is_in_doubt(self) -> bool:
        return self._knows_of_disks or (self._doubts_since is not None and not self._is_sure)

    def held_up(self, seconds: float) -> None:
        """Extend the waits for other members: this worker did not run for so long."""
        if self._doubts_since is not None:
            self._doubts_since += seconds
        if self._waits_since is not None:
            self._waits_since += seconds

    def ping_received(self, ping: PingReceived, has_quorum: bool) -> None:
        self._heard[ping.node] = ping.incarnation
        if ping.leaving and not has_quorum:
            self._closed[ping.node] = ping.incarnation

    def listen(
        self,
        tier_map: TierMap,
        incarnation: str,
        disk_of: str | None,
        timeout_multiplier: float,
        now: float,
    ) -> list[Proposal]:
        """`AwaitDisks`, if it is due. Call it once the map has caught up. ``disk_of``: the
        incarnation that closed this node's disk; None until that is open."""
        node = self._settings.id
        self._knows_of_disks = _do_few_run_on(tier_map, self._closed | {node: disk_of or ""})
        if self._is_sure and not self._knows_of_disks:
            self.holds_join = False
            return []
        me, others = tier_map.member(node), [m for m in tier_map.serving if m.id != node]
        has_joined = me is not None and me.process == process_of(incarnation)
        has_disk = me is not None and me.serves and me.incarnation == disk_of
        self._follows_stop |= node in tier_map.grantors and any(map(_has_stopped, tier_map.voters))
        lacked_quorum = self._follows_stop and bool(others) and _are_few(others, tier_map)
        if self._doubts_since is None and (has_disk or lacked_quorum):
            self._doubts_since = now
        is_running = any(self._heard.get(m.id) == m.incarnation for m in others)
        # A voter that has crashed still serves in the map, until its next process has joined.
        may_doubt = self._follows_stop or self._doubts_since is not None
        # The last member must not be sure before it knows its disk:
        # 1. It has the map first. Nobody else serves, so there seems to be nothing to wait for.
        # 2. Its disk opens, and it joins a running cluster, in which nobody is left to fill others.
        # 3. Those that are back serve at once, without the entries that are on that disk.
        may_have_disk = disk_of is None and me is not None and me.serves and not has_joined
        is_moot = not (others or has_disk or may_have_disk) if may_doubt else has_joined
        self._is_sure |= tier_map.is_stopped or is_running or is_moot
        self.holds_join = self.is_in_doubt and me is not None and me.serves and not has_joined
        silence_s = (
            LOST * self._settings.detector.down_after_s * timeout_multiplier if others else 0.0
        )
        is_silent = self._doubts_since is not None and now >= self._doubts_since + silence_s
        if not (self._knows_of_disks or (is_silent and not self._is_sure)):
            return []
        command = AwaitDisks(id="", by=node, known=tier_map.version)
        return [Proposal(SUBJECT, ("await", tier_map.ring_version), command)]

    def resume(self, tier_map: TierMap, now: float) -> tuple[list[Proposal], list[Action]]:
        """`ResumeCluster`, if it is due. Call it while this node is a member, and not stopping."""
        if not tier_map.is_stopped:
            self._waits_since = None
            return [], []
        late, back = tier_map.awaited, [m for m in tier_map.up if tier_map.is_back(m)]
        # The few must not give up the many. One node that was started by mistake would end the
        # stop, and no other disk would be valid any more. New members do not count.
        # Nor does the time count in which others are still saving.
        placed = {node for node, *_ in tier_map.ring}
        are_few = sum(bool(m.disk_of) or m.id in placed for m in back) < len(late)
        is_held = are_few or any(m.stopping for m in tier_map.members)
        if self._waits_since is None or is_held:
            self._waits_since = now
        left_s = self._waits_since + self._settings.start_wait_s - now
        if late and (left_s > 0 or is_held):
            return [], self._log_wait(late, left_s, now)
        # A member may have come back and stopped again while there was no quorum.
        others = (m for m in tier_map.up if m.id != self._settings.id)
        if not all(m in back and self._heard.get(m.id) == m.incarnation for m in others):
            return [], []
        command = ResumeCluster(id="", by=self._settings.id, since=tier_map.stop.since, late=late)
        return [Proposal(SUBJECT, (tier_map.stop.since, late), command)], []

    def _log_wait(self, late: tuple[str, ...], left_s: float, now: float) -> list[Action]:
        if now < self._log_at:
            return []
        self._log_at = now + LOG_EACH_S
        return [log("info", "waits_for_members", members=", ".join(late), left_s=round(left_s))]


def _has_stopped(member: Member) -> bool:
    return member.state is NodeState.DOWN and member.reason == STOPPED


def _do_few_run_on(tier_map: TierMap, closed: dict[str, str]) -> bool:
    """Whether some serving members are among the ``closed`` incarnations, and the rest are fewer
    than half of the cluster."""
    # If the rest went on without them:
    # 1. A and B hand over their keys to C and D, and stop. That was the quorum.
    # 2. C stops, with the only copies on its disk. D runs on.
    # 3. All start again. C is DOWN or begins to fill, so D owns its keys, without their entries.
    rest = sum(closed.get(m.id) != m.incarnation for m in tier_map.serving)
    is_any_closed = rest < len(tier_map.serving)
    return is_any_closed and 2 * rest < len(tier_map.present) and not tier_map.is_stopped


def _are_few(members: list[Member], tier_map: TierMap) -> bool:
    """Whether these members could decide nothing by themselves."""
    return 2 * sum(m.votes for m in members) <= len(tier_map.raft_voters or tier_map.voters)
