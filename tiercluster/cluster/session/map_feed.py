"""Keeps a session's copy of the tier map, from the snapshots and deltas that members send."""

from __future__ import annotations

from tiercluster.cluster.protocol.messages import MapUpdate
from tiercluster.cluster.protocol.routing import Router
from tiercluster.errors import ProtocolError
from tiercluster.tiermap import TierMap, decode_delta, decode_map, patch


class MapFeed:
    """A session's newest tier map, updated from newer snapshots and deltas of the same cluster."""

    __slots__ = ("cluster", "cluster_id", "router", "version")

    def __init__(self, router: Router | None = None) -> None:
        self.router = router
        self.version = router.version if router else 0
        self.cluster = router.tier_map.identity if router else None
        self.cluster_id = router.tier_map.cluster_id if router else ""

    def apply(self, update: MapUpdate, version: int) -> bool:
        """Apply a snapshot or a delta.

        Returns:
            True if the map is now at ``version`` or newer; False if the caller must request a
            snapshot.

        Raises:
            ProtocolError: The update cannot be decoded.
        """
        if self.router is not None and version <= self.router.version:
            return True

        try:
            is_snapshot = update.base == 0
            if is_snapshot:
                return self.use(decode_map(update.data))

            # A delta applies only to the exact map from which it was made.
            delta = decode_delta(update.data)
            cluster = delta.partial_map.cluster, delta.partial_map.cluster_id
            if self.router is None or cluster != self.cluster:
                return False
            current_map = self.router.tier_map
            if delta.base_version != self.version or delta.base_digest != current_map.digest:
                return False
            return self.use(patch(current_map, delta))
        except ValueError as error:
            raise ProtocolError(f"cannot decode the tier map: {error}") from None

    def use(self, tier_map: TierMap, *, another_cluster: bool = False) -> bool:
        """Adopt the map if it is newer and of the same cluster, or if ``another_cluster`` is set.

        A map without members is ignored, because its node has not caught up.

        Returns:
            Whether our map is now at least as new as the given one.
        """
        if not tier_map.members:
            return False

        current = self.router
        if current is not None and not another_cluster:
            if tier_map.identity != current.tier_map.identity:
                return False
            if tier_map.version <= current.version:
                return True

        self.router = Router(tier_map)
        self.version = tier_map.version
        self.cluster = tier_map.identity
        self.cluster_id = tier_map.cluster_id
        return True
