"""The shard's one view of the tier map. Its components read the view instead of keeping copies."""

from __future__ import annotations

from tiercluster.cluster.protocol.messages import Recipient
from tiercluster.tiermap import MapState, Member, NodeState, are_different_clusters, encode_map

SPREAD_S = 3.0  # how long members that are short of CPU time may take to apply a new map


class MapView:
    """The current tier map (the cluster's shared state), and facts derived from it for this node.

    The view advances before any component of the shard reacts to a new map, so all of them read the
    same version.

    Args:
        node: This node's id.
        process_id: Identifies this process.
    """

    def __init__(self, node: str, process_id: str, now: float = 0.0) -> None:
        self.node = node
        self.process_id = process_id
        self.state = MapState()
        self.map = self.previous = self.state.map
        self.version = self.map.version
        self.as_recipient: Recipient = node, self.map.founded  # how requests name this node
        self.applied_at = now  # monotonic seconds
        self.me: Member | None = None
        self.incarnation = ""  # of this process, while it is UP
        self.members: dict[str, Member] = {}
        self.others_up: list[str] = []
        self.grantors: tuple[str, ...] = ()
        self.has_new_grantors = False  # the lease grantors differ from those in the previous map
        self.predecessor = ""  # the id of this node's previous process
        self.last_replicated = -1  # the newest version that had replicas
        self._encoded = self._encoded_in_full = b""

    def advance(self, state: MapState, now: float) -> None:
        new = state.map
        self.previous = self.map
        self.state = state
        self.map = new
        self.version = new.version
        self.as_recipient = self.node, new.founded
        self.applied_at = now
        self.members = {m.id: m for m in new.members}
        self.me = me = self.members.get(self.node)
        is_up = me is not None and me.state is NodeState.UP and me.process == self.process_id
        self.incarnation = me.incarnation if me is not None and is_up else ""
        before, self.grantors = self.grantors, new.grantors
        self.has_new_grantors = before != self.grantors
        self.others_up = [m.id for m in new.members if m.state is NodeState.UP and m is not me]
        if me is not None and me.process != self.process_id:
            self.predecessor = me.process
        if new.is_replicating:
            self.last_replicated = new.version
        self._encoded = self._encoded_in_full = b""

    def is_someone_else(self, recipient: Recipient) -> bool:
        """Return whether a request names another member, or a namesake in another cluster."""
        if not recipient:
            return False
        node, founded = recipient
        return node != self.node or are_different_clusters(founded, self.map.founded)

    def is_spreading(self, now: float) -> bool:
        """Return whether this map is so new that healthy members may not have applied it yet."""
        return now < self.applied_at + SPREAD_S

    @property
    def is_of_predecessor(self) -> bool:
        """Whether the map still shows an earlier process of this node.

        Such a map may be long outdated, because a starting node applies all maps in its log.
        """
        return (
            self.me is not None and self.predecessor != "" and self.me.process == self.predecessor
        )

    @property
    def encoded(self) -> bytes:
        """The map as clients get it, encoded at most once."""
        self._encoded = self._encoded or encode_map(self.map.for_clients)
        return self._encoded

    @property
    def encoded_in_full(self) -> bytes:
        """The map as members get it, with its quotas and its secret; encoded at most once."""
        self._encoded_in_full = self._encoded_in_full or encode_map(self.map)
        return self._encoded_in_full
