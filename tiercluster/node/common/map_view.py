"""Gives all components of a shard the same view of the current tier map."""

from __future__ import annotations

from tiercluster.cluster.protocol.messages import Recipient
from tiercluster.tiermap import MapState, Member, NodeState, are_different_clusters, encode_map

MAP_PROPAGATION_S = 3.0  # how long nodes that are short of CPU time may take to apply a new map


class MapView:
    """The current tier map, and what it says about this node and its peers.

    The view advances before any component of the shard reacts to a new map, so all of them read the
    same version.

    Args:
        node: This node's id.
        process_id: Identifies this process.
    """

    def __init__(self, node: str, process_id: str, now: float = 0.0) -> None:
        """Start with an empty tier map. `advance` fills in these attributes for each new map."""
        self.node = node
        self.process_id = process_id

        # The current map, and the one before it.
        self.state = MapState()
        self.map = self.state.map
        self.previous = self.state.map
        self.version = self.map.version
        self.applied_at = now  # monotonic seconds
        self.last_replicated = -1  # the newest map version under which entries had replicas

        # What the map says about this node.
        self.me: Member | None = None
        self.as_recipient: Recipient = (node, self.map.cluster_id)  # how requests name this node
        self.incarnation = ""  # identifies this node's current membership; empty unless it is UP
        self.predecessor: str | None = None  # the id of this node's previous process

        # What it says about the other nodes.
        self.members: dict[str, Member] = {}
        self.others_up: list[str] = []
        self.lease_grantors: tuple[str, ...] = ()  # the members that permit others to serve
        self.has_new_grantors = False  # whether they differ from those in the previous map

        # Cached encodings of the map, for sending it to others.
        self._encoded: bytes | None = None
        self._encoded_in_full: bytes | None = None

    def advance(self, state: MapState, now: float) -> None:
        """Make a new tier map the current one, and recompute everything that is derived from it."""
        new_map = state.map
        self.previous = self.map
        self.state = state
        self.map = new_map
        self.version = new_map.version
        self.applied_at = now
        if new_map.is_replicating:
            self.last_replicated = new_map.version

        self.members = {member.id: member for member in new_map.members}
        self._update_own_identity()
        self.others_up = [
            member.id
            for member in new_map.members
            if member.state is NodeState.UP and member is not self.me
        ]

        grantors = new_map.lease_grantors
        self.has_new_grantors = grantors != self.lease_grantors
        self.lease_grantors = grantors

        # Drop the cached encodings of the old map.
        self._encoded = None
        self._encoded_in_full = None

    def _update_own_identity(self) -> None:
        """Look up this node in the current map, which may describe an earlier process of it."""
        self.as_recipient = (self.node, self.map.cluster_id)
        self.me = self.members.get(self.node)
        self.incarnation = ""
        if self.me is None:
            return

        if self.me.process != self.process_id:
            self.predecessor = self.me.process or None
        elif self.me.state is NodeState.UP:
            self.incarnation = self.me.incarnation

    def is_someone_else(self, recipient: Recipient) -> bool:
        """Return whether a request names another node, or a namesake in another cluster."""
        if not recipient:
            return False
        node, cluster_id = recipient
        return node != self.node or are_different_clusters(cluster_id, self.map.cluster_id)

    def is_spreading(self, now: float) -> bool:
        """Return whether this map is so new that healthy nodes may not have applied it yet."""
        return now < self.applied_at + MAP_PROPAGATION_S

    @property
    def is_of_predecessor(self) -> bool:
        """Whether the map still shows an earlier process of this node.

        Such a map may be long outdated, because a starting node applies all maps in its log.
        """
        return self.me is not None and self.me.process == self.predecessor

    @property
    def encoded(self) -> bytes:
        """The map as clients get it, encoded at most once."""
        if self._encoded is None:
            self._encoded = encode_map(self.map.for_clients)
        return self._encoded

    @property
    def encoded_in_full(self) -> bytes:
        """The map as nodes get it, with its quotas and its secret; encoded at most once."""
        if self._encoded_in_full is None:
            self._encoded_in_full = encode_map(self.map)
        return self._encoded_in_full
