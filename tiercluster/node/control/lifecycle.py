"""The life of a node's process: joining, rejoining, readiness, stopping and exit. Pure.

The process has a unique token, and each join makes it a new incarnation ``token#n``:

    OUTSIDE --caught up with the map, NodeJoined applied--> JOINED --the shard serves--> ready
    JOINED --DOWN in the map, or replaced by another incarnation--> OUTSIDE, n + 1
    any --LEFT: an operator removed it--> REMOVED --restored--> OUTSIDE, n + 1

A clean stop has three steps:

    asked to stop --its keys are handed over, or no progress for HAND_OVER_S--> the shard stops
        --NodeStopped applied, or STOPPED_S over--> Finish

A member whose disk is drained makes no progress until an operator restores it, and this node may
have the only copies meanwhile. That time does not count: both steps are planned work.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable
from enum import StrEnum

from tiercluster.node.messages import ColdReady, HandOver, PingReceived, StopServing
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    STOPPED,
    AdminState,
    Event,
    MapState,
    Member,
    NodeJoined,
    NodeState,
    NodeStopped,
    Tier,
    TierMap,
    TierRef,
)

from .actions import Action, BecomeReady, Finish, TellShard, log
from .proposals import Proposal

REJOIN_PAUSE_S = 1.0  # between two joins of one process
FREE_LOSSES = 2  # recent losses of a node that do not delay its return
LATELY_S = 300.0
COLD_PATIENCE_S = 3.0  # wait for the cold store after catching up; then it starts empty
COLD_DEADLINES = 12  # or this many of its deadlines, if that is longer
READY_PATIENCE_S = 2.0  # for the shard to serve after joining
HAND_OVER_S = 60.0  # in which no other member completes a slot; then a stop gives up on them
LOG_EACH_S = 10.0  # between two log lines about a hand-over
ELECTION_S = 5.0  # without a quorum for this long, a stop no longer waits for one
SILENT_SHARD_S = 30.0  # a stopping shard keeps its own deadlines, unless it hangs for this long
STOPPED_S = 1.0  # for NodeStopped to be committed
SUBJECT = "membership"  # of its proposals
REMOVED = (
    "{node} was {why} from this cluster for good: `tiercluster node restore {node}` lets it join "
    "again, or start it under another --id"
)
NO_DISK = (
    "{disk} is drained, so this node may have the only copies: `tiercluster tier restore {disk}`, "
    "or a second signal ends it now and loses them"
)
REPLACED = (
    "{node} was given up when the voters were recovered, and another {node} runs at {address} now: "
    "remove {data}/raft* and start this node with --join, under another --id"
)
SUPERSEDED = (
    "{voters} have begun another cluster of this name, without this node's history. If that was "
    "meant: remove {data}/raft* and start this node again, and it joins them"
)


class JoinStage(StrEnum):
    OUTSIDE = "outside"
    JOINED = "joined"
    REMOVED = "removed"


class Lifecycle:
    """``token`` is unique to this process. ``counters`` gets the shard's failures. ``cold``: the
    store's report from startup. ``is_given_up``: by a recovery of the voters, since this process
    last joined."""

    def __init__(
        self, settings: NodeSettings, token: str, counters: Counter[str], now: float
    ) -> None:
        self._settings = settings
        self._token, self._joins = token, 1
        self.stage = JoinStage.OUTSIDE
        self._rejoin_at = 0.0
        self._counters = counters
        self.cold: ColdReady | None = None
        self._started_at = self._behind_at = now
        self._joined_at: float | None = None
        self.is_ready = self._is_held_down = self.is_given_up = False
        self._hand_over_by: float | None = None  # once asked to stop: the handover deadline
        self._lacking: dict[str, tuple[int, int]] = {}  # by member: a map, and its fewest slots
        self._log_at = 0.0
        self.stop_order: StopServing | None = None
        self._stop_by: float | None = None
        self._leave_by: float | None = None
        self._is_finished = False
        self._refusal = self._superseded = ""
        self._stays = settings.has_vote  # keeps running after it was removed

    @property
    def incarnation(self) -> str:
        """The current incarnation, or the one to join with next."""
        return f"{self._token}#{self._joins}"

    @property
    def is_stopping(self) -> bool:
        return self._hand_over_by is not None or self._stop_by is not None

    @property
    def takes_part(self) -> bool:
        return self.stage is JoinStage.JOINED and self._stop_by is None

    # --- joining --------------------------------------------------------------------------------

    def use_map(self, tier_map: TierMap, now: float) -> list[Action]:
        """Take the stage of this process from a new map."""
        before, me = self.stage, tier_map.member(self._settings.id)
        is_ours = me is not None and me.incarnation == self.incarnation
        if me is not None and me.state is NodeState.LEFT:
            self.stage = JoinStage.REMOVED
        elif me is not None and is_ours and me.state is NodeState.UP:
            self.stage = JoinStage.JOINED
        elif is_ours or before is not JoinStage.OUTSIDE:
            self.stage = JoinStage.OUTSIDE
            self._joins += 1
        return [] if self.stage is before else self._stage_changed(tier_map, now)

    def _stage_changed(self, tier_map: TierMap, now: float) -> list[Action]:
        stage = self.stage
        self._joined_at = now if stage is JoinStage.JOINED else None
        if stage is JoinStage.JOINED:
            self.is_given_up, self._rejoin_at = False, now + REJOIN_PAUSE_S
        level = "info" if stage is JoinStage.JOINED else "warning"
        me = tier_map.member(self._settings.id)
        why = me.reason if me else ""
        self._stays, self._refusal = me is not None and me.votes, ""
        return [
            log(
                level,
                f"membership_{stage}",
                incarnation=self.incarnation,
                map_version=tier_map.version,
                reason=why,
            )
        ]

    def proposals(
        self, state: MapState, is_caught_up: bool, now: float, wall: float
    ) -> tuple[list[Proposal], list[Action]]:
        """The command to join or to leave with, if one is due."""
        proposal, actions = None, list[Action]()
        if not is_caught_up:
            self._behind_at = now
        elif self.stage is JoinStage.REMOVED and not self._refusal:
            actions += self._removed(state.map, now)
        elif self.is_given_up and self.stage is JoinStage.OUTSIDE:
            actions += self._end_if_replaced(state.map, now)
        if self._leave_by is not None:
            proposal = self._leave_proposal()
        elif is_caught_up and self._may_join(now):
            longest_s = self._settings.detector.rejoin_max_s
            wait_s = hold_down_s(self._settings.id, state.events, wall, longest_s)
            was_held_down, self._is_held_down = self._is_held_down, wait_s > 0.0
            if not self._is_held_down:
                proposal = self._join_proposal(state.map) if now >= self._rejoin_at else None
            elif not was_held_down:
                actions.append(
                    log(
                        "warning",
                        "waits_to_join",
                        seconds=round(wait_s, 1),
                        because="it failed several times recently",
                    )
                )
        return [proposal] if proposal is not None else [], actions

    def _may_join(self, now: float) -> bool:
        is_outside = self.stage is JoinStage.OUTSIDE and not self.is_stopping
        patience_s = max(COLD_PATIENCE_S, COLD_DEADLINES * self._settings.cold.deadline_s)
        knows_cold = self.cold is not None or now - self._behind_at > patience_s
        return is_outside and knows_cold

    def _join_proposal(self, tier_map: TierMap) -> Proposal:
        me, settings = tier_map.member(self._settings.id), self._settings
        expected = me.incarnation if me is not None else ""
        command = NodeJoined(
            id="",
            by=settings.id,
            node=settings.id,
            cluster=settings.cluster,
            address=settings.address,
            raft="" if settings.follows and not tier_map.raft_voters else settings.raft_address,
            weight=settings.weight,
            expected=expected,
            incarnation=self.incarnation,
            keep_cold=self._keeps_cold(me),
            max_unavailable=settings.max_unavailable,
            replicas=settings.replicas,
            voters=() if tier_map.raft_voters else settings.voters,
            host=settings.host,
            zone=settings.zone,
            redis_port=settings.redis_port,
        )
        return Proposal(SUBJECT, ("join", self.incarnation, expected), command)

    def _keeps_cold(self, me: Member | None) -> bool:
        """Only the first join of a process keeps cold entries, and only if the last incarnation
        closed the store cleanly."""
        cold = self.cold
        if self._joins != 1 or me is None or cold is None or not cold.keepable:
            return False
        written = (cold.incarnation.partition("#")[0], cold.generation)
        return written == (me.process, me.tier(Tier.COLD).generation)

    def _removed(self, tier_map: TierMap, now: float) -> list[Action]:
        """A voter keeps running, because Raft counts it. So does the last node on etcd, as no other
        could take a `node restore`. Any other node stops. Call this only after catching up: the
        node may have been restored since."""
        self._stays |= tier_map.is_on_etcd and not tier_map.present
        me = tier_map.member(self._settings.id)
        why = me.reason if me else ""
        self._refusal = REMOVED.format(node=self._settings.id, why=why or "removed")
        removed = log("error", "removed", remedy=self._refusal)
        return [removed, *([] if self._stays else self.stop(now))]

    def superseded(self, voters: str, now: float) -> list[Action]:
        """Our cluster is no more. Only an operator can tell whether its history is still wanted."""
        return self._end(SUPERSEDED.format(voters=voters, data=self._settings.data), now)

    def _end_if_replaced(self, tier_map: TierMap, now: float) -> list[Action]:
        """Two processes with one id would keep taking each other's place in the map."""
        settings, me = self._settings, tier_map.member(self._settings.id)
        if me is None or me.state is not NodeState.UP or me.address == settings.address:
            return []
        return self._end(REPLACED.format(node=me.id, address=me.address, data=settings.data), now)

    def _end(self, remedy: str, now: float) -> list[Action]:
        if self._superseded:
            return []
        self._superseded = remedy
        return [log("critical", "superseded", remedy=self._superseded), *self.stop(now)]

    def become_ready(self, is_caught_up: bool, is_serving: bool, now: float) -> list[Action]:
        if self.is_ready or self._joined_at is None or not is_caught_up:
            return []
        if not is_serving and now - self._joined_at <= READY_PATIENCE_S:
            return []
        self.is_ready = True
        after_s = round(now - self._started_at, 3)
        return [BecomeReady(), log("info", "ready", serving=is_serving, after_s=after_s)]

    # --- stopping -------------------------------------------------------------------------------

    def stop(self, now: float) -> list[Action]:
        if self.is_stopping:
            return []
        self._hand_over_by, self._log_at = now + HAND_OVER_S, now + LOG_EACH_S
        return [TellShard(HandOver()), log("info", "asked_to_stop")]

    def ping_received(self, ping: PingReceived) -> None:
        """A hand-over makes progress when a member lacks fewer slots than ever under its map. Slots
        that it gains and loses again, for lack of room, do not keep this node waiting."""
        if self._hand_over_by is None:
            return
        version, fewest = self._lacking.get(ping.node, (-1, 0))
        if ping.map_version > version:
            self._lacking[ping.node] = ping.map_version, ping.lacking
        elif ping.map_version == version and ping.lacking < fewest:
            self._lacking[ping.node] = version, ping.lacking
            self._hand_over_by = max(self._hand_over_by, ping.at + HAND_OVER_S)

    def hand_over(
        self,
        tier_map: TierMap,
        others_lack: bool,
        others_stay: bool,
        quorum_lost_s: float,
        now: float,
    ) -> list[Action]:
        """Stop the shard once the other members have copies of all its entries."""
        if self._hand_over_by is None or self._stop_by is not None:
            return []
        actions: list[Action] = []
        can_commit = quorum_lost_s <= ELECTION_S
        if others_lack and self.stage is JoinStage.JOINED:
            slots = {node: fewest for node, (_, fewest) in self._lacking.items() if fewest}
            if disks := self._drained_disks(tier_map, slots):
                self._hand_over_by = now + HAND_OVER_S
            if can_commit and now < self._hand_over_by:
                if now < self._log_at:
                    return []
                self._log_at = now + LOG_EACH_S
                if disks:
                    remedy = NO_DISK.format(disk=disks[0])
                    return [log("warning", "waits_for_copies", slots=slots, remedy=remedy)]
                return [log("info", "waits_for_copies", slots=slots)]
            actions.append(log("warning", "others_lack_copies", slots=slots, quorum=can_commit))
        grace_s = self._settings.stop_grace_s
        self._stop_by = now + SILENT_SHARD_S
        self.stop_order = StopServing(grace_s, is_last=not (others_stay and can_commit))
        return [*actions, TellShard(self.stop_order), log("info", "stopping", grace_s=grace_s)]

    def _drained_disks(self, tier_map: TierMap, lacking: Container[str]) -> list[TierRef]:
        """Those of the members that lack copies, if this node has a disk in use."""
        me = tier_map.member(self._settings.id)
        if me is None or not me.tier(Tier.COLD).is_readable:
            return []
        return [
            TierRef(member.id, Tier.COLD)
            for member in tier_map.serving
            if member.id in lacking and member.tier(Tier.COLD).admin is AdminState.OUT
        ]

    def shard_turned(self, now: float) -> None:
        if self._stop_by is not None:
            self._stop_by = now + SILENT_SHARD_S

    def shard_stopped(self, reason: str, now: float) -> list[Action]:
        actions: list[Action] = []
        if self._stop_by is None or reason != "stopped":
            actions.append(log("critical", "shard_ended", reason=reason))
            self._stop_by = now
            self._counters["shard_failures"] += 1
        if self._leave_by is None:
            self._leave_by = now + STOPPED_S
        return actions

    def _leave_proposal(self) -> Proposal | None:
        """NodeStopped, if this process is still a member. Call it once the shard has stopped."""
        if self.stage is not JoinStage.JOINED:
            return None
        node, mine = self._settings.id, self.incarnation
        command = NodeStopped(id="", by=node, node=node, incarnation=mine)
        return Proposal(SUBJECT, ("leave", mine), command)

    def finish(self, now: float) -> list[Action]:
        """End the process, once the cluster knows that it has left."""
        if self._stop_by is None or self._is_finished:
            return []
        if self._leave_by is None:
            is_late = now >= self._stop_by
            return (
                self.shard_stopped("it hangs, and may have saved nothing", now) if is_late else []
            )
        has_left = self.stage is not JoinStage.JOINED
        if not has_left and now < self._leave_by:
            return []
        self._is_finished = True
        ok = not self._counters["shard_failures"]
        is_refused = self.stage is JoinStage.REMOVED and not self._stays
        finish = Finish(ok, self._refusal if is_refused else self._superseded)
        return [log("info", "stopped", told_the_cluster=has_left), finish]


def hold_down_s(node: str, events: Iterable[Event], wall: float, longest_s: float) -> float:
    """How long a node has to wait before it joins. The wait doubles with each recent loss of the
    node, because each return costs all members work. A clean stop does not count."""
    lost = [e.time for e in events if e.ref == node and wall - e.time < LATELY_S and _is_loss(e)]
    if len(lost) <= FREE_LOSSES:
        return 0.0
    whole_s = min(2.0 ** (len(lost) - FREE_LOSSES - 1), longest_s)
    return min(whole_s, max(0.0, lost[-1] + whole_s - wall))  # clocks may differ


def _is_loss(event: Event) -> bool:
    """Voted out, or restarted before anybody noticed that it was gone."""
    was_up = event.from_state == NodeState.UP
    is_planned = event.reason == STOPPED or event.to_state == NodeState.LEFT
    return was_up and not is_planned
