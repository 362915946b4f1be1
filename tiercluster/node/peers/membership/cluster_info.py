"""Exchanges descriptions of the cluster with other nodes, to detect foreign or forked clusters.

A cluster can fork after an operator has replaced lost Raft voters by force (a recovery), because
the old voters may come back and continue their own history of the tier map.

`control/identity.py` and `control/quorum.py` decide what follows from them.
"""

from __future__ import annotations

from tiercluster.cluster.protocol.messages import (
    ClusterInfo,
    Kind,
    Pong,
)
from tiercluster.common.addresses import split
from tiercluster.node.common.effects import Outbox, ToPeer
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.messages import (
    ClusterHeard,
    SplitBrainDetected,
    SplitBrainLost,
)
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    History,
    NodeState,
    are_different_clusters,
)
from tiercluster.tiermap.types import FORCED_RECONFIGURATION_GAP

from .serving_lease import ServingLease


class ClusterInfoExchange:
    """Tells other nodes which cluster this node belongs to, and compares what they say."""

    def __init__(
        self, settings: NodeSettings, view: MapView, outbox: Outbox, lease: ServingLease
    ) -> None:
        self._settings = settings
        self._view = view
        self._outbox = outbox
        self._lease = lease
        # The members' incarnations from before this node changed its address.
        self._incarnations_before_move: set[str] = set()

    def use_map(self) -> None:
        """Note it if the tier map still has an earlier address of this node."""
        view = self._view
        if view.me is not None and view.me.address != self._settings.address:
            # The whole cluster may have moved, and another cluster may now use its old addresses.
            self._incarnations_before_move = {member.incarnation for member in view.map.members}

    def send(self, node: str, now: float) -> None:
        """Send the description of this cluster (`describe`) to a member's address.

        No particular node is expected there if the member was removed, or if its address dates from
        before this node moved.
        """
        member = self._view.members.get(node)
        if member is None:
            return

        is_removed = member.state is NodeState.LEFT
        has_old_address = member.incarnation in self._incarnations_before_move
        expected_node = None if is_removed or has_old_address else node

        info = self.describe(now, expects=expected_node)
        self._outbox.append(ToPeer(node, Kind.PEER_CLUSTER, info, b"", 0))

    def describe(self, now: float, expects: str | None = None) -> ClusterInfo:
        """Describe this node's cluster and the history of its map.

        The receiver uses this to detect a foreign cluster, a split brain or an outdated map
        (`receive`).

        Args:
            now: Monotonic seconds.
            expects: The id of the member that should be at the receiver's address, if any.
        """
        tier_map = self._view.map
        is_member = bool(self._view.incarnation)
        has_lease = now < self._lease.held_until

        return ClusterInfo(
            address=self._settings.address,
            cluster_id=tier_map.cluster_id,
            recovery_version=tier_map.recovery_version,
            recovery=tier_map.recovery,
            version=tier_map.version,
            voters_since=tier_map.voters_since,
            is_member=is_member,
            has_quorum=is_member and self._lease.has_quorum and has_lease,
            cluster=tier_map.cluster,
            expects=expects or "",
        )

    def check_for_forced_reconfiguration(self, node: str, pong: Pong, now: float) -> None:
        """Describe our cluster to a member if either of us may have missed a change of voters.

        An operator can replace lost Raft voters by force, and the two sides then have different
        histories of the tier map.
        """
        view = self._view
        is_peer_reconfigured = pong.map_version >= view.version + FORCED_RECONFIGURATION_GAP
        if is_peer_reconfigured:
            # Such a jump in the version shows that the voters were replaced. We must make contact,
            # because the new map may list another address for this node.
            self.send(node, now)
            return

        # Conversely, the voters that we have replaced may restart with their old log, and elect a
        # leader of their own. They would never contact us, so we tell any member whose map differs.
        are_we_reconfigured = view.map.recovery_version > 0
        is_voter = view.me is not None and view.me.votes
        if are_we_reconfigured and is_voter and pong.digest != view.map.digest:
            self.send(node, now)

    def receive(self, other: ClusterInfo, member: str | None = None) -> None:
        """Compare another node's description of its cluster with this node's own.

        Tell the control worker if there is a split brain, if the node belongs to another cluster,
        or if its map is newer.

        Args:
            other: The other node's description.
            member: The member that sent it as an answer to us; None if it came as a request.
        """
        our_map = self._view.map
        is_foreign = are_different_clusters(other.cluster_id, our_map.cluster_id)
        if is_foreign:
            self._outbox.control(ClusterHeard(other, member or ""))
            return

        if self._may_belong_to(other) and self._report_split_brain(other):
            return

        # A more recent set of voters counts for more than a higher version.
        is_newer = (other.voters_since, other.version) > (our_map.voters_since, our_map.version)
        if is_newer:
            self._outbox.control(ClusterHeard(other, member or ""))

    def _report_split_brain(self, other: ClusterInfo) -> bool:
        """Tell the control worker if there is a split brain, and return whether there is one.

        In a split brain, two parts of one cluster have competing histories of the tier map. The two
        histories determine which side resolves the conflict, and which side gives way.
        """
        our_history = self._view.map.history
        their_history = History(other.recovery_version, other.recovery, other.version)

        if our_history.must_resolve_split_brain(their_history):
            self._outbox.control(SplitBrainDetected(our_history.recovery_version, other.version))
            return True

        if our_history.gives_way_to(their_history):
            if _is_valid_address(other.address):
                self._outbox.control(SplitBrainLost(other.address, other.recovery_version))
            return True

        return False

    def _may_belong_to(self, other: ClusterInfo) -> bool:
        """Return whether this node is meant for a cluster that is not known to be a different one.

        A node that has no tier map yet may be meant to found a new cluster instead. That is assumed
        if the sender expects another id at our address, or if we are configured as the only voter.
        """
        if self._view.map.cluster_id:
            return True
        return other.expects == self._settings.id and not self._settings.is_sole_voter()


def _is_valid_address(address: str) -> bool:
    try:
        split(address)
    except ValueError:
        return False
    return True
