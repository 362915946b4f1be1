"""`ClusterStore`: the `Store` of a cluster."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress
from math import inf
from typing import Final, TypeVar

from tiercluster.errors import AccessDenied, TierclusterError
from tiercluster.store import interface
from tiercluster.store.interface import Commit, Namespaces, Store
from tiercluster.store.key_slots import SLOTS, slot_of
from tiercluster.store.operations import GetOp, Operation, PeekOp, Place, Use
from tiercluster.store.options import DiskCacheOptions
from tiercluster.store.parts import Manifest, Part
from tiercluster.store.steps import Procedure, with_deadline
from tiercluster.tiermap import NodeState, TierState
from tiercluster.values.keys import Space
from tiercluster.values.serialization import Large, Metadata

from . import scans
from .large.download import Download
from .large.transfer import Access, Transfer
from .large.upload import Upload, store
from .net.curve_keys import CurveKeys
from .protocol.messages import MAX_FOUND_PARTS, Hello, Kind
from .seeds import proxy_of
from .session.operations import MapOp, NodeOp, fetch_map
from .session.session import Pool

T = TypeVar("T")

CLUSTER_FILE_BYTES: Final = 4 * 2**20  # above this, a file is quicker than an entry
# Results that took this long to compute are persistent, since an fsync is cheap in comparison.
PERSIST_FROM_S = 1.0
PROBE_KEYS: Final = SLOTS  # the number of candidates among which `probe` picks a key per owner
CHECKED_PARTS: Final = 4  # how many parts of each large result a listing checks
MAX_PAUSE_S = 3600.0  # between two writes to a file; a dead writer's parts stay this long


class ClusterStore(Store):
    """A cluster, as one client reaches it. `Store` describes the methods.

    Attributes:
        on_disk_error: Is told why the disk cache was not used.
    """

    directory = None

    def __init__(
        self,
        seeds: Iterable[str],
        timeout: float,
        keys: CurveKeys | None = None,
        disk_cache: DiskCacheOptions | None = None,
    ) -> None:
        self.seeds = seeds
        self.keys = keys
        self.access = Access(timeout, is_proxied=bool(proxy_of(seeds)))
        self.on_disk_error: Callable[[TierclusterError], None] = lambda _: None
        self._disk_cache = disk_cache

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ClusterStore) and (self.seeds, self.keys) == (
            other.seeds,
            other.keys,
        )

    def __hash__(self) -> int:
        return hash((self.seeds, self.keys))

    @property
    def location(self) -> str:
        return ",".join(self.seeds)

    def connect(self) -> Pool:
        return Pool(self.seeds, self.keys)

    def connect_async(self) -> interface.AsyncConnection:
        from .session.event_loop import Loops  # noqa: PLC0415 - a blocking client needs no asyncio

        return Loops(self.seeds, self.keys)

    def probe(self, space: Space) -> Procedure[Hashable]:
        """Check that every owner answers a read, and return the cluster's identity.

        Fetching the map would prove too little, since a member without a quorum has a map, too. A
        dead member stops failing the check once others have taken over its keys.
        """
        router = yield from fetch_map()
        keys = space.encode_keys([f"probe {number}" for number in range(PROBE_KEYS)])
        by_owner = router.by_owner(keys, range(len(keys)))
        read = PeekOp([keys[indices[0]] for indices in by_owner.values()])
        with suppress(AccessDenied):  # that is an answer, and each call will get it
            yield read
        return (read.router or router).tier_map.identity

    def ping(self, space: Space) -> Procedure[object]:
        return fetch_map()

    def failed_parts(self) -> Procedure[list[str]]:
        names = []
        for member in (yield from fetch_map()).tier_map.members:
            if member.state is NodeState.DOWN:
                names.append(member.id)
            elif member.state is NodeState.UP:
                down = [record for record in member.tiers if record.state is TierState.DOWN]
                names += [f"{member.id}/{record.tier}" for record in down]
        return names

    def is_degraded(self, read: GetOp) -> bool:
        if (found := read.found(0)) is None or read.router is None:
            return False
        preference = read.router.ring.preference(slot_of(read.keys[0]))
        return found.place == Place.REMOTE or preference[:1] != (found.node,)

    def persists(self, cost_s: float, *, is_large: bool) -> bool:
        return is_large or cost_s >= PERSIST_FROM_S

    # --- many keys ------------------------------------------------------------------------------

    def scan(self, prefix: bytes) -> scans.SlotCursor:
        return scans.SlotCursor(prefix)

    def delete_prefix(
        self, prefix: bytes, on_deleted: Callable[[int], object] | None
    ) -> Procedure[None]:
        done = yield from scans.clear_at_owners(prefix)
        if on_deleted is not None:
            yield from scans.count_deleted(done, prefix, on_deleted)

    def in_time(self, until: float, delete: Procedure[T]) -> Procedure[T]:
        return with_deadline(until, delete)

    def in_groups(
        self, keys: list[bytes], work: Callable[[list[bytes]], Procedure[None]]
    ) -> Procedure[None]:
        yield (newest := MapOp())
        assert newest.router is not None
        for owner, indices in newest.router.by_owner(keys, range(len(keys))).items():
            with suppress(TierclusterError):
                # Wait for the connection first: other calls may have to wait for the work.
                yield NodeOp(Kind.HELLO, owner or newest.answered_by, Hello())
                yield from work([keys[index] for index in indices])

    def namespaces(self) -> Procedure[Namespaces]:
        return scans.namespaces()

    # --- large values ---------------------------------------------------------------------------

    def file_threshold(self, *, is_result: bool) -> float:
        # Other values may be read by the Redis port, which could not read a file.
        return CLUSTER_FILE_BYTES if is_result and not self.access.uploads.has_stalled else inf

    def store_large(self, key: bytes, value: Large, commit: Commit) -> Procedure[int]:
        return store(self.access, key, value, commit)

    def upload(self, key: bytes, metadata: Metadata) -> Upload:
        return Upload(self.access, key, metadata, MAX_PAUSE_S)

    def download(self, read: Operation, key: bytes, manifest: Manifest) -> interface.Download:
        download = Download(self.access, read.router, key, manifest)
        if self._disk_cache is None:
            return download
        from .large.disk_cache import CopiedDownload  # noqa: PLC0415 - most clients never need it

        return CopiedDownload(self._disk_cache, download, self.access.timeout, self.on_disk_error)

    def incomplete(
        self, read: Operation, manifests: dict[bytes, Manifest], use: Use
    ) -> Procedure[set[bytes]]:
        transfer = Transfer(self.access, read.router)
        if len(manifests) == 1:
            [(key, manifest)] = manifests.items()
            return set() if (yield from transfer.is_whole(key, manifest, use)) else {key}
        # A few are enough: a value is evicted whole, and one that has lost a part soon loses all.
        parts = [
            manifest.part(key, number)
            for key, manifest in manifests.items()
            for number in manifest.numbers[:CHECKED_PARTS]
        ]
        missing = set[Part]()
        for start in range(0, len(parts), MAX_FOUND_PARTS):
            transfer.note_progress()
            missing |= yield from transfer.missing(parts[start : start + MAX_FOUND_PARTS], use)
        return {part.key for part in missing}
