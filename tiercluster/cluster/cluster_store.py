"""The storage backend of a client that talks to a cluster, as opposed to a local cache."""

from __future__ import annotations

import logging
import os
import weakref
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

import zmq

from tiercluster.common.addresses import is_of_this_machine
from tiercluster.common.credentials import credentials_in, is_line
from tiercluster.errors import AccessDenied, TierclusterError, Unavailable
from tiercluster.operations import interface
from tiercluster.operations.interface import Commit, Namespaces, Store
from tiercluster.operations.key_slots import SLOTS, slot_of
from tiercluster.operations.operations import FoundIn, GetOp, Operation, PeekOp, Use
from tiercluster.operations.parts import RELAYED_PIECES, Manifest, Part, bytes_of
from tiercluster.operations.steps import Procedure, with_deadline
from tiercluster.tiermap import NodeState, TierMap, TierState
from tiercluster.values.encodings import COMPRESSED
from tiercluster.values.envelopes import Large, Metadata
from tiercluster.values.keys import Space

from .large.context import TransferContext, UploadQueue
from .net.curve_keys import CurveKeys, line_of, load_client_keys
from .net.link import Link
from .protocol.messages import MAX_FOUND_PARTS, Hello, Kind
from .protocol.routing import Router
from .seeds import proxy_of
from .session.operations import MapOp, NodeOp, fetch_map, router_of
from .session.pool import Pool
from .session.session import Session

if TYPE_CHECKING:
    from . import scans
    from .large.compressed import CompressingUpload
    from .large.download import Download
    from .session.event_loop import Loops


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


type Send = Callable[[Large, Commit], Procedure[int]]  # uploads a value, and returns its version


class Copies(Protocol):
    """The copies of large values that a client keeps on its own machine (`client/copies.py`)."""

    def upload(self, key: bytes, value: Large, commit: Commit, send: Send) -> Procedure[int]:
        """Upload a value by calling ``send``, and write its copy meanwhile."""

    def download(self, download: Download) -> interface.Download:
        """Return a reader that uses the value's copy, or writes one during the download."""

    def close(self) -> None: ...


class ClusterStore(Store):
    """A cluster, as one client reaches it. `Store` describes the methods.

    Background threads are most needed when a node has failed, and that node may have been the only
    seed. So their connections start from the newest tier map that any connection has seen.

    Attributes:
        on_disk_error: Is told why a copy in the directory ``disk_cache`` was not used or not kept.
    """

    directory = None
    file_bytes = FILE_BYTES
    wants_compression = True

    def __init__(
        self,
        seeds: Iterable[str],
        timeout: float,
        keys: CurveKeys | None = None,
        *,
        create_copies: Callable[[ClusterStore], Copies | None] = lambda _store: None,
        copy_remover: interface.CopyRemover | None = None,
        copies_all_reads: bool = False,
    ) -> None:
        self.seeds = seeds
        self.keys = keys
        self.access = TransferContext(timeout, is_proxied=bool(proxy_of(seeds)))
        # Values that would also fit in an entry are uploaded separately from huge values.
        self._medium_value_access = replace(self.access, uploads=UploadQueue())

        self.on_disk_error: Callable[[TierclusterError], None] | None = None
        self.copy_remover = copy_remover
        self._create_copies = create_copies
        self._copies_all_reads = copies_all_reads  # and not only the results of cached functions
        self._copies: Copies | None = None  # created for the first value that may have a copy
        self.inline_bytes = bytes_of(INLINED_PIECES)  # such values get no copy, as entries do not
        self._may_raise_inline_limit = not copies_all_reads

        self._router: Router | None = None  # the map with which background connections start
        # Weak, because a client's threads end when its connection is garbage-collected.
        self._connections: list[weakref.ref[Pool | Loops]] = []

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ClusterStore):
            return False
        return (self.seeds, self.keys) == (other.seeds, other.keys)

    def __hash__(self) -> int:
        return hash((self.seeds, self.keys))

    @property
    def location(self) -> str:
        return ",".join(self.seeds)

    def arguments(self) -> dict[str, Any]:
        """Return the client arguments that connect a copy of the client to the same cluster."""
        credentials = _credentials_for_copy(self.keys)
        arguments: dict[str, Any] = {"nodes": tuple(self.seeds), "credentials": credentials}

        proxy = proxy_of(self.seeds)
        if proxy:
            arguments["proxy"] = f"socks5://{proxy}"
        return arguments

    def identity_for_keys(self) -> object:
        return set(self.seeds)

    # --- connections ----------------------------------------------------------------------------

    def connect(self) -> Pool:
        return self._register(Pool(self.seeds, self.keys, speeds=self.access.speeds))

    def connect_async(self) -> interface.AsyncConnection:
        from .session.event_loop import Loops  # noqa: PLC0415 - a blocking client needs no asyncio

        return self._register(Loops(self.seeds, self.keys, self.access.speeds))

    def _register[C: Pool | Loops](self, connection: C) -> C:
        """Keep a weak reference to a new connection, and return the connection."""
        live_refs = [ref for ref in self._connections if ref()]
        self._connections = [*live_refs, weakref.ref(connection)]
        return connection

    def _live_connections(self) -> list[Pool | Loops]:
        return [connection for ref in self._connections if (connection := ref())]

    def _sessions(self) -> list[Session]:
        return [session for pool in self._live_connections() for session in pool.sessions()]

    @contextmanager
    def connect_in_background(self) -> Iterator[Pool]:
        """Open a temporary connection for a background thread, starting from the newest map."""
        self.remember_members()
        pool = _BackgroundPool(self.seeds, self.keys, self._router)
        try:
            yield pool
        finally:
            self._keep_newest_router(pool.router)
            pool.close()

    def remember_members(self) -> None:
        """Save the newest tier map of any open connection, for later background connections."""
        candidates = [connection.router for connection in self._live_connections()]
        routers = [router for router in candidates if router is not None]

        clusters = {router.tier_map.identity for router in routers}
        saved = self._router
        if clusters and saved is not None and saved.tier_map.identity not in clusters:
            self._router = None  # The cluster was recreated, so its map versions have restarted.

        self._keep_newest_router(*routers)

    def is_on_this_machine(self) -> bool:
        """Return whether all known members run on this machine. This may look up their names."""
        if proxy_of(self.seeds):
            return False

        routers = [connection.router for connection in self._live_connections()]
        addresses = {
            member.address
            for router in routers
            if router is not None
            for member in router.tier_map.present
        }
        return all(map(is_of_this_machine, addresses or self.seeds))

    def close_idle(self) -> None:
        self.access.channels.close()
        if self._copies is not None:
            self._copies.close()
        if self.copy_remover is not None:
            self.copy_remover.close()

    def _keep_newest_router(self, *routers: Router | None) -> None:
        candidates = [router for router in (*routers, self._router) if router is not None]
        self._router = max(candidates, key=lambda router: router.version, default=None)

    # --- health and durability ------------------------------------------------------------------

    def probe(self, space: Space) -> Procedure[Hashable]:
        """Check that every owner answers a read, and return the cluster's identity.

        Fetching the map would prove too little, since a member without a quorum has a map, too. A
        dead member stops failing the check once others have taken over its keys.
        """
        router = yield from fetch_map()

        # Read one key from each owner.
        keys = space.encode_keys([f"probe {number}" for number in range(PROBE_KEYS)])
        indices_by_owner = router.by_owner(keys, range(len(keys)))
        read = PeekOp([keys[indices[0]] for indices in indices_by_owner.values()])
        with suppress(AccessDenied):  # A denial also shows that the node answers.
            yield read

        # The members are reachable, so calls should wait for them instead of failing early.
        for session in self._sessions():
            session.forget_outages()

        newest_router = router_of(read) or router
        return newest_router.tier_map.identity

    def ping(self, space: Space) -> Procedure[object]:
        return fetch_map()

    def failed_components(self) -> Procedure[list[str]]:
        router = yield from fetch_map()
        return _failed_components(router.tier_map)

    def components_hiding_entries(self) -> Procedure[list[str]]:
        """Return the failed nodes and tiers, if they may have the only copies of some entries."""
        router = yield from fetch_map()
        tier_map = router.tier_map

        # Without replicas, even a tier in memory has the only copies of its entries.
        if tier_map.copies == 1 or tier_map.may_hide_entries:
            return _failed_components(tier_map)
        return []

    def has_changed_between(self, earlier: Operation, later: Operation) -> bool:
        earlier_router = router_of(earlier)
        later_router = router_of(later)
        if earlier_router is None or later_router is None:
            return False
        return earlier_router.version != later_router.version

    def is_degraded(self, read: GetOp) -> bool:
        """Return whether a value came from a replica, or from another than its preferred node."""
        router = router_of(read)
        entry = read.found(0)
        if entry is None or router is None:
            return False

        preference = router.ring.preference(slot_of(read.keys[0]))
        is_from_preferred_node = bool(preference) and preference[0] == entry.node
        return entry.found_in == FoundIn.REMOTE or not is_from_preferred_node

    def persists(self, cost_s: float, *, is_large: bool) -> bool:
        return is_large or cost_s >= PERSIST_FROM_S

    # --- many keys ------------------------------------------------------------------------------

    def scan(self, prefix: bytes) -> scans.SlotCursor:
        from . import scans  # noqa: PLC0415

        return scans.SlotCursor(prefix)

    def delete_selected(
        self, selector: bytes, on_deleted: Callable[[int], object] | None
    ) -> Procedure[None]:
        from . import scans  # noqa: PLC0415

        deletes = yield from scans.clear_at_owners(selector)
        if on_deleted is not None:
            yield from scans.count_deleted(deletes, selector, on_deleted)

    def check_listable(self) -> Procedure[None]:
        router = yield from fetch_map()
        if router.tier_map.may_hide_entries:
            raise Unavailable(
                "some results cannot be listed while a node or a disk is unavailable: try again "
                "when `tiercluster status` shows that it is back"
            )

    def apply_deadline[T](self, until: float, delete: Procedure[T]) -> Procedure[T]:
        return with_deadline(until, delete)

    def run_per_node(
        self, keys: list[bytes], work: Callable[[list[bytes]], Procedure[None]]
    ) -> Procedure[None]:
        """Run ``work`` on the keys of each owner in turn, skipping any owner that fails."""
        map_request = MapOp()
        yield map_request
        assert map_request.router is not None

        indices_by_owner = map_request.router.by_owner(keys, range(len(keys)))
        for owner, indices in indices_by_owner.items():
            with suppress(TierclusterError):
                # Connect before the work begins, because other calls may have to wait for the work.
                yield NodeOp(Kind.HELLO, owner or map_request.answered_by, Hello())
                yield from work([keys[index] for index in indices])

    def namespaces(self) -> Procedure[Namespaces]:
        from . import scans  # noqa: PLC0415

        return scans.namespaces()

    # --- large values ---------------------------------------------------------------------------

    def prefers_file(self, size_bytes: int, *, persists: bool, is_bulk: bool) -> bool:
        is_for_disk = persists or size_bytes > MAX_VOLATILE_BYTES
        return is_for_disk and not self._is_cluster_distant()  # a file takes more round trips

    def _is_cluster_distant(self) -> bool:
        """Return whether no member is known to be near, and none has ever answered quickly."""
        links: list[Link] = []
        for session in self._sessions():
            links.extend(session.members.links.values())

        round_trips_s = [link.round_trip.least_s for link in links if link.round_trip.least_s]
        shortest_s = min(round_trips_s, default=0)
        return shortest_s > FAR_S and not any(link.path.is_near for link in links)

    def store_large(
        self, key: bytes, value: Large, commit: Commit, *, is_result: bool = False
    ) -> Procedure[int]:
        from .large.storing import store  # noqa: PLC0415

        access = self._medium_value_access if value.may_be_entry else self.access
        send = partial(store, access, key)

        suits_copy = value.size_bytes > bytes_of(INLINED_PIECES) and value.flags != COMPRESSED
        copies = self._get_copies() if is_result and suits_copy else None
        return send(value, commit) if copies is None else copies.upload(key, value, commit, send)

    def upload(self, key: bytes, metadata: Metadata) -> CompressingUpload:
        from .large.compressed import CompressingUpload  # noqa: PLC0415
        from .large.upload import Upload  # noqa: PLC0415

        return CompressingUpload(Upload(self.access, key, metadata, MAX_PAUSE_S))

    def download(
        self, read: Operation, key: bytes, manifest: Manifest, *, is_result: bool = False
    ) -> interface.Download:
        """Prepare the download of a large value, through its local copy if it may have one."""
        from .large.compressed import DecompressingDownload  # noqa: PLC0415
        from .large.download import Download  # noqa: PLC0415

        download_class = Download if manifest.header is None else DecompressingDownload
        download = download_class(self.access, read, key, manifest)
        if isinstance(read, GetOp) and manifest.is_inlined(read.inline_bytes):
            # The value was small enough to come with the owner's reply, but it did not.
            download.avoid_owner(read)

        if self._may_raise_inline_limit:
            # Over a distant link, let later replies include larger values, to save round trips.
            piece_count = RELAYED_PIECES if read.path.is_far else INLINED_PIECES
            self.inline_bytes = bytes_of(piece_count)

        suits_copy = manifest.value_bytes > bytes_of(INLINED_PIECES)
        wants_copy = is_result or self._copies_all_reads
        copies = self._get_copies() if wants_copy and suits_copy else None
        return download if copies is None else copies.download(download)

    def _get_copies(self) -> Copies | None:
        if self._copies is None:
            self._copies = self._create_copies(self)
        return self._copies

    def keep_inline_limit(self) -> None:
        """Keep the values that get a local copy out of replies, however distant the cluster is."""
        self._may_raise_inline_limit = False
        self.inline_bytes = bytes_of(INLINED_PIECES)

    def incomplete(
        self, read: Operation, manifests: dict[bytes, Manifest], use: Use
    ) -> Procedure[set[bytes]]:
        """Return the keys of the large values of which some parts are missing."""
        from .large.transfer import Transfer  # noqa: PLC0415

        transfer = Transfer(self.access, read)
        if len(manifests) == 1:
            [(key, manifest)] = manifests.items()
            is_complete = yield from transfer.has_all_parts(key, manifest, use)
            return set() if is_complete else {key}

        # Checking a few parts of each value is enough. Values are evicted as a whole, and a value
        # that has lost one part soon loses the others.
        parts = [
            manifest.part(key, number)
            for key, manifest in manifests.items()
            for number in manifest.numbers[:CHECKED_PARTS]
        ]

        missing = set[Part]()
        for start in range(0, len(parts), MAX_FOUND_PARTS):
            transfer.note_progress()
            batch = parts[start : start + MAX_FOUND_PARTS]
            missing |= yield from transfer.find_lost_parts(batch, use)
        return {part.key for part in missing}


class _BackgroundPool(Pool):
    """A pool for background threads, which reports socket errors as `Unavailable`."""

    def call(self, operation: Operation, timeout: float) -> None:
        try:
            super().call(operation, timeout)
        except TierclusterError:  # Some of these are also OSErrors, and must pass unchanged.
            raise
        except (OSError, zmq.ZMQError) as error:  # for example, no file descriptors are left
            _log.info("a background request failed: %s", error)
            raise Unavailable(str(error)) from error


def _failed_components(tier_map: TierMap) -> list[str]:
    """Return the names of the nodes and tiers that cannot be read because of a fault."""
    names = []
    for member in tier_map.present:
        if member.state is NodeState.DOWN:
            names.append(member.id)
            continue

        for record in member.tiers:
            is_out_of_service = record.suspect or not record.is_readable
            if is_out_of_service and record.state is not TierState.DRAINED:
                names.append(f"{member.id}/{record.tier}")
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

    from_environment = credentials_in(os.environ) or ""
    with suppress(ValueError):  # Damaged credentials cannot be the ones that this client uses.
        if is_line(from_environment) and load_client_keys(from_environment) == keys:
            return None  # The copy reads its own environment.
    return line_of(keys)
