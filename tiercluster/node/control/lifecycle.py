"""Ties this process's join and stop together, and exits if the cluster rejects this node.

The cluster rejects a node that an operator has removed. It also rejects a node without which the
Raft voters were replaced by force (a recovery), if another process has taken its id since.

`joining.py` decides when the process joins, and `stopping.py` how it stops.
"""

from __future__ import annotations

from collections import Counter

from tiercluster.node.common.messages import (
    ShardTurn,
)
from tiercluster.node.common.proposals import Proposal
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    MapState,
    NodeState,
    TierMap,
)

from .actions import Action, BecomeReady, log
from .joining import Joining, JoinStage
from .stopping import Stopping

READY_TIMEOUT_S = 2.0  # after joining, announce readiness by then even if the shard does not serve

REMOVED = (
    "{node} was permanently {why} from this cluster: run `tiercluster node restore {node}` to let "
    "it rejoin, or empty its directories and start it with another --id"
)
REPLACED = (
    "{node} was treated as permanently lost when the voters were recovered, and another "
    "{node} is now running at {address}: empty {data} and start this node with --join and "
    "another --id"
)
SUPERSEDED = (
    "{voters} have started another cluster with this name, without this node's history. If that "
    "was intended, empty {data} and restart this node to join them"
)


class Lifecycle:
    """Decides when this process joins the cluster, becomes ready, stops serving and exits.

    ``process_id`` is unique to this process. Failures of the shard are counted in ``counters``.
    """

    def __init__(
        self,
        settings: NodeSettings,
        process_id: str,
        counters: Counter[str],
        now: float,
        hash_secret: bytes = b"",
    ) -> None:
        self._settings = settings
        self._started_at = now
        self.joining = Joining(settings, process_id, now, hash_secret)
        self.stopping = Stopping(settings, self.joining, counters)
        self.is_ready = False  # whether the successful start has been announced

        # The cluster rejects a node that an operator has removed, unless Raft needs its vote.
        self._has_handled_removal = False
        self._keeps_running_if_removed = settings.has_vote

        # It may also reject a node without which an operator has recovered the lost voters.
        self._was_left_out_of_recovery = False
        self._exit_error: str | None = None  # set once this node is rejected

    @property
    def is_joined(self) -> bool:
        return self.joining.stage is JoinStage.JOINED

    @property
    def is_active_member(self) -> bool:
        """Whether this process is a member whose shard has not been told to stop serving."""
        return self.is_joined and not self.stopping.is_shard_stopping

    def extend_timeouts(self, seconds: float) -> None:
        """Extend the timeouts by a time in which the control worker did not run."""
        self.joining.extend_timeouts(seconds)
        self.stopping.extend_timeouts(seconds)

    def record_shard_report(self, report: ShardTurn, now: float) -> None:
        self.joining.record_shard_report(report, now)
        self.stopping.note_shard_is_alive(now)

    def use_map(
        self,
        tier_map: TierMap,
        now: float,
        is_caught_up: bool = True,
        were_voters_replaced_without_us: bool = False,
    ) -> list[Action]:
        """Update this process's membership from a new map, and begin to stop if the map says so.

        ``is_caught_up`` is False while a starting node is still replaying old maps.
        """
        old_map = self.joining.map
        old_stage = self.joining.stage
        actions = self.joining.use_map(tier_map, now, is_stopping=self.stopping.is_stopping)
        if self.joining.stage is not old_stage:
            # Reset the state that belongs to the previous join stage.
            record = tier_map.member(self._settings.id)
            self.stopping.on_membership_changed(now)
            self._keeps_running_if_removed = record is not None and record.votes
            self._has_handled_removal = False
            if self.is_joined:
                self._was_left_out_of_recovery = False

        # An operator may have replaced the voters by force, and left this node out. Usually another
        # member tells us. But an old voter that still had a quorum sees it only in the map.
        had_map = old_map.version > 0
        shows_new_recovery = (
            is_caught_up and had_map and tier_map.recovery_version > old_map.version
        )
        were_voters_replaced = were_voters_replaced_without_us or shows_new_recovery
        me = self.joining.member  # None unless this process is a member
        if were_voters_replaced and me is None:
            self._was_left_out_of_recovery = True

        # Stop if the map marks this node as stopping, or has a new order to stop the whole cluster.
        is_marked_stopping = me is not None and me.stopping
        stop_order_version = tier_map.stop.ordered
        has_new_stop_order = is_caught_up and stop_order_version > old_map.version
        if is_marked_stopping or has_new_stop_order:
            actions += self.stopping.stop(now)

        self.stopping.wait_for_other_stops(old_map, now)
        return actions

    def proposals(
        self, state: MapState, is_caught_up: bool, now: float, wall: float, may_join: bool = True
    ) -> tuple[list[Proposal], list[Action]]:
        """Return the command, if one is due, with which this process joins or leaves the cluster.

        The result also has the actions to carry out, such as log lines. ``is_caught_up`` says that
        the map is known to be current, and ``may_join`` that all checks before a join have passed.
        """
        actions: list[Action] = []
        if is_caught_up:
            actions += self._exit_if_rejected(state.map, now)
        else:
            # The node cannot join yet, so this time does not count as waiting for its disk.
            self.joining.restart_disk_timeouts(now)

        me = self.joining.member
        proposal = None
        if self.stopping.has_shard_ended:
            # The node no longer serves, so tell the cluster that it is about to exit.
            proposal = self.stopping.leave_proposal()
        elif self.stopping.is_stopping and me is not None:
            # The node is still a member, so tell the cluster how far its stop has come.
            proposal = self.stopping.stop_proposal(me)
        elif is_caught_up and may_join and self._should_join(now):
            proposal, log_lines = self.joining.try_to_join(state, now, wall)
            actions += log_lines

        if proposal is None:
            return [], actions
        return [proposal], actions

    def _should_join(self, now: float) -> bool:
        """Return whether this process should try to join now."""
        # A stopping node does not join, unless it has already proposed a join that offers its
        # saved disk. If that join took effect only after the store was closed, the cluster would
        # resume without this disk.
        must_complete_join = self.joining.is_offering_disk and not self.stopping.is_shard_stopping
        if self.stopping.is_stopping and not must_complete_join:
            return False
        return self.joining.is_ready_to_join(now)

    def become_ready(self, is_caught_up: bool, is_serving: bool, now: float) -> list[Action]:
        """Announce, once, that the start has succeeded.

        Whoever started the node waits for this: systemd, the supervisor of a machine's shards, or a
        reader of the "ready" line on stdout.

        The node must have joined and caught up. If it does not serve yet, the announcement waits
        until it does, but at most READY_TIMEOUT_S from the join.
        """
        if self.is_ready or self.joining.joined_at is None or not is_caught_up:
            return []
        has_timed_out = now - self.joining.joined_at > READY_TIMEOUT_S
        if not is_serving and not has_timed_out:
            return []

        self.is_ready = True
        after_s = round(now - self._started_at, 3)
        return [BecomeReady(), log("info", "ready", serving=is_serving, after_s=after_s)]

    def finish(self, now: float) -> list[Action]:
        """End the process if its stop is complete."""
        return self.stopping.finish(now, self._exit_error)

    # --- being rejected -------------------------------------------------------------------------

    @property
    def is_rejected(self) -> bool:
        """Whether the node is exiting because the cluster rejects it, and so must not serve."""
        return self._exit_error is not None

    def _exit_if_rejected(self, tier_map: TierMap, now: float) -> list[Action]:
        """Begin to exit if the map shows that this node was removed, or replaced by another."""
        if self.joining.stage is JoinStage.REMOVED and not self._has_handled_removal:
            return self._handle_removal(tier_map, now)
        if self.joining.stage is JoinStage.OUTSIDE and self._was_left_out_of_recovery:
            return self._exit_if_replaced(tier_map, now)
        return []

    def _handle_removal(self, tier_map: TierMap, now: float) -> list[Action]:
        """Log that an operator has removed this node, and stop it unless the cluster needs it.

        A voter keeps running, because Raft counts its vote. Call this only with a current map,
        because a later one may have restored the node.
        """
        self._has_handled_removal = True

        # The last node on etcd keeps running too, as no other could accept a `node restore`.
        is_last_node_on_etcd = tier_map.is_on_etcd and not tier_map.present
        if is_last_node_on_etcd:
            self._keeps_running_if_removed = True

        me = tier_map.member(self._settings.id)
        reason = me.reason if me is not None and me.reason else "removed"
        message = REMOVED.format(node=self._settings.id, why=reason)
        line = log("error", "removed", remedy=message)
        if self._keeps_running_if_removed:
            return [line]

        # The stop continues even if the node is restored meanwhile, and must end with an error.
        self._exit_error = message
        return [line, *self.stopping.stop(now)]

    def exit_as_superseded(self, voters: str, now: float) -> list[Action]:
        """Exit because ``voters`` have founded a new cluster in place of this node's.

        The node does not join that cluster by itself: only an operator knows whether the old one is
        still wanted.
        """
        message = SUPERSEDED.format(voters=voters, data=self._settings.data)
        return self.exit_with_error(message, now)

    def _exit_if_replaced(self, tier_map: TierMap, now: float) -> list[Action]:
        """Exit if a process at another address is UP under this node's id.

        Otherwise the two processes would keep displacing each other in the map.
        """
        member = tier_map.member(self._settings.id)
        if member is None or member.state is not NodeState.UP:
            return []
        if member.address == self._settings.address:
            return []

        message = REPLACED.format(node=member.id, address=member.address, data=self._settings.data)
        return self.exit_with_error(message, now)

    def exit_with_error(self, message: str, now: float, event: str = "superseded") -> list[Action]:
        """Stop serving at once, and exit with an error. Only the first call has any effect.

        Args:
            message: Tells the operator what is wrong and what to do.
            now: Monotonic seconds.
            event: The event name under which the message is logged.
        """
        if self._exit_error is not None:
            return []

        self._exit_error = message
        return [log("critical", event, remedy=message), *self.stopping.stop(now)]
