"""`ClusterStore`: the `Store` of a cluster."""

from __future__ import annotations

import logging
import os
import weakref
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, TypeVar

import zmq

from tiercluster.common.credentials import credentials_in, is_line
from tiercluster.errors import AccessDenied, TierclusterError, Unavailable
from tiercluster.operations import interface
from tiercluster.operations.interface import Commit, Namespaces, Store
from tiercluster.operations.key_slots import SLOTS, slot_of
from tiercluster.operations.operations import GetOp, Operation, PeekOp, Place, Use
from tiercluster.operations.options import DiskCacheOptions
from tiercluster.operations.parts import RELAYED_PIECES, Manifest, Part, bytes_of
from tiercluster.operations.steps import Procedure, with_deadline
from tiercluster.tiermap import NodeState, TierMap, TierState
from tiercluster.values.keys import Space
from tiercluster.values.serialization import Large, Metadata

from . import scans
from .large.download import Download
from .large.transfer import Access, Transfer, UploadQueue
from .large.upload import Upload, store
from .net.curve_keys import CurveKeys, line_of, load_client_keys
from .protocol.messages import MAX_FOUND_PARTS, Hello, Kind
from .protocol.routing import Router
from .seeds import proxy_of
from .session.operations import MapOp, NodeOp, fetch_map, router_of
from .session.session import Pool, Session

if TYPE_CHECKING:
    from .session.event_loop import Loops

T = TypeVar("T")
C = TypeVar("C", bound="Pool | Loops")

FILE_BYTES: Final = 896 * 2**10  # above this, a disk takes a file sooner than an entry
MAX_VOLATILE_BYTES: Final = 4 * 2**20  # up to this, memory alone takes an entry sooner still
FAR_S: Final = 0.015  # with a longer round trip, an entry is quicker than a file of any size
# Results that took this long to compute are persistent, since an fsync is cheap in comparison.
PERSIST_FROM_S = 1.0
PROBE_KEYS: Final = SLOTS  # the number of candidates among which `probe` picks a key per owner
CHECKED_PARTS: Final = 4  # how many parts of each large result a listing checks
INLINED_PIECES: Final = 4  # a larger value comes sooner over a channel, unless the link is slow
MAX_PAUSE_S = 3600.0  # between two writes to a file; a dead writer's parts stay this long

_log = logging.getLogger("tiercluster")


class ClusterStore(Store):
    """A cluster, as one client reaches it. `Store` describes the methods.

    Background threads are most needed when a node has failed, and that node may have been the only
    seed. So their connections start from the newest tier map that any connection has seen.

    Attributes:
        on_disk_error: Is told why the disk cache was not used.
    """

    directory = None
    file_bytes = FILE_BYTES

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
        # Values that also fit an entry do not queue behind the uploads of huge values.
        self._medium_access = replace(self.access, uploads=UploadQueue())
        self.on_disk_error: Callable[[TierclusterError], None] = lambda _: None
        self._disk_cache = disk_cache
        self.inline_bytes = bytes_of(INLINED_PIECES)  # these bypass the disk cache, as entries do
        self._router: Router | None = None  # with which a background connection starts
        # Weak, because a client's threads end when its connection is garbage-collected.
        self._connections: list[weakref.ref[Pool | Loops]] = []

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

    def arguments(self) -> dict[str, Any]:
        arguments = {
            "nodes": tuple(self.seeds),
            "credentials": _credentials_for_copy(self.keys),
        }
        proxy = proxy_of(self.seeds)
        return arguments | {"proxy": f"socks5://{proxy}"} if proxy else arguments

    def identity_for_keys(self) -> object:
        return set(self.seeds)

    # --- connections ----------------------------------------------------------------------------

    def connect(self) -> Pool:
        return self._register(Pool(self.seeds, self.keys, speeds=self.access.speeds))

    def connect_async(self) -> interface.AsyncConnection:
        from .session.event_loop import Loops  # noqa: PLC0415 - a blocking client needs no asyncio

        return self._register(Loops(self.seeds, self.keys, self.access.speeds))

    def _register(self, connection: C) -> C:
        self._connections = [*(ref for ref in self._connections if ref()), weakref.ref(connection)]
        return connection

    def _live_connections(self) -> list[Pool | Loops]:
        return [connection for ref in self._connections if (connection := ref())]

    def _sessions(self) -> list[Session]:
        return [session for pool in self._live_connections() for session in pool.sessions()]

    @contextmanager
    def connect_in_background(self) -> Iterator[Pool]:
        self.remember_members()
        pool = _BackgroundPool(self.seeds, self.keys, self._router)
        try:
            yield pool
        finally:
            self._keep_newest(pool.router)
            pool.close()

    def remember_members(self) -> None:
        routers = [*filter(None, [connection.router for connection in self._live_connections()])]
        clusters = {router.tier_map.identity for router in routers}
        known = self._router
        if clusters and known is not None and known.tier_map.identity not in clusters:
            self._router = None  # the cluster was recreated, so its versions have begun anew
        self._keep_newest(*routers)

    def close_idle(self) -> None:
        self.access.channels.close()

    def _keep_newest(self, *routers: Router | None) -> None:
        known = filter(None, (*routers, self._router))
        self._router = max(known, key=lambda router: router.version, default=None)

    def _forget_outages(self) -> None:
        """Mark the members as reachable, so that calls wait for them instead of failing early."""
        for session in self._sessions():
            session.forget_outages()

    # --- health and durability ------------------------------------------------------------------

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
        self._forget_outages()
        return (router_of(read) or router).tier_map.identity

    def ping(self, space: Space) -> Procedure[object]:
        return fetch_map()

    def failed_components(self) -> Procedure[list[str]]:
        return _failed_parts((yield from fetch_map()).tier_map)

    def components_hiding_entries(self) -> Procedure[list[str]]:
        tier_map = (yield from fetch_map()).tier_map
        # Without replicas, a tier in memory has the only copies, too.
        return _failed_parts(tier_map) if tier_map.copies == 1 or tier_map.may_hide_entries else []

    def is_degraded(self, read: GetOp) -> bool:
        router = router_of(read)
        if (found := read.found(0)) is None or router is None:
            return False
        preference = router.ring.preference(slot_of(read.keys[0]))
        return found.place == Place.REMOTE or preference[:1] != (found.node,)

    def persists(self, cost_s: float, *, is_large: bool) -> bool:
        return is_large or cost_s >= PERSIST_FROM_S

    # --- many keys ------------------------------------------------------------------------------

    def scan(self, prefix: bytes) -> scans.SlotCursor:
        return scans.SlotCursor(prefix)

    def delete_selected(
        self, selector: bytes, on_deleted: Callable[[int], object] | None
    ) -> Procedure[None]:
        done = yield from scans.clear_at_owners(selector)
        if on_deleted is not None:
            yield from scans.count_deleted(done, selector, on_deleted)

    def check_listable(self) -> Procedure[None]:
        if (yield from fetch_map()).tier_map.may_hide_entries:
            raise Unavailable(
                "some results cannot be listed while a node or a disk is out: try again when "
                "`tiercluster status` shows that it is back"
            )

    def apply_deadline(self, until: float, delete: Procedure[T]) -> Procedure[T]:
        return with_deadline(until, delete)

    def run_per_node(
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

    def prefers_file(self, size_bytes: int, *, persists: bool, is_bulk: bool) -> bool:
        is_for_disk = persists or size_bytes > MAX_VOLATILE_BYTES
        return is_for_disk and not self._is_far()  # a file takes more round trips

    def _is_far(self) -> bool:
        """Return whether no member is known to be near, and none has ever answered quickly."""
        links = [link for session in self._sessions() for link in [*session.members.links.values()]]
        least_s = min(filter(None, [link.round_trip.least_s for link in links]), default=0)
        return least_s > FAR_S and not any(link.path.is_near for link in links)

    def store_large(self, key: bytes, value: Large, commit: Commit) -> Procedure[int]:
        access = self._medium_access if value.may_be_entry else self.access
        return store(access, key, value, commit)

    def upload(self, key: bytes, metadata: Metadata) -> Upload:
        return Upload(self.access, key, metadata, MAX_PAUSE_S)

    def download(self, read: Operation, key: bytes, manifest: Manifest) -> interface.Download:
        download = Download(self.access, read, key, manifest)
        if isinstance(read, GetOp) and manifest.is_inlined(read.inline_bytes):
            download.avoid_owner(read)
        if self._disk_cache is None:
            self.inline_bytes = bytes_of(RELAYED_PIECES if read.path.is_far else INLINED_PIECES)
            return download
        from .large.disk_cache import CopiedDownload  # noqa: PLC0415 - most clients never need it

        return CopiedDownload(self._disk_cache, download, self.access.timeout, self.on_disk_error)

    def incomplete(
        self, read: Operation, manifests: dict[bytes, Manifest], use: Use
    ) -> Procedure[set[bytes]]:
        transfer = Transfer(self.access, read)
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


class _BackgroundPool(Pool):
    def call(self, operation: Operation, timeout: float) -> None:
        try:
            super().call(operation, timeout)
        except TierclusterError:  # some are OSErrors
            raise
        except (OSError, zmq.ZMQError) as error:  # also: out of file descriptors
            _log.info("a request in the background: %s", error)
            raise Unavailable(str(error)) from error


def _failed_parts(tier_map: TierMap) -> list[str]:
    """Return the nodes and tiers that a fault keeps from being read."""
    names = []
    for member in tier_map.present:
        if member.state is NodeState.DOWN:
            names.append(member.id)
        else:
            out = [r for r in member.tiers if r.suspect or not r.is_readable]
            names += [f"{member.id}/{r.tier}" for r in out if r.state is not TierState.DRAINED]
    return names


def _credentials_for_copy(keys: CurveKeys | None) -> str | None:
    """Return what a pickled client needs to find its credentials.

    A pickle may be stored, so it holds the keys themselves only if they are neither in a directory
    nor in the environment.
    """
    if keys is None:
        return ""  # no credentials, even if the copy's environment has some
    if keys.directory:
        return keys.directory
    inherited = credentials_in(os.environ) or ""
    with suppress(ValueError):  # a damaged line, which is not this client's
        if is_line(inherited) and load_client_keys(inherited) == keys:
            return None  # the copy reads its own environment
    return line_of(keys)
