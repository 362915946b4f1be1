"""The near cache of a client and of those made from it by `namespaced`: copies, lock and thread.

The lock protects the copies from the thread that receives invalidations; a hit needs no lock. A
signal handler or finalizer may interrupt the holder of the lock. It can neither wait for the holder
nor know what is half done, so it replaces everything with an empty cache. The child of a fork does
the same; copies it inherited are served only until their leases end.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterable, Sequence
from types import TracebackType
from typing import Any

from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.session.operations import DeletePrefixOp, ScanOp, WatchOp
from tiercluster.common.chance import chance
from tiercluster.common.clock import monotonic
from tiercluster.common.threads import process
from tiercluster.store.interface import ABSENT, NearFigures
from tiercluster.store.operations import GetOp, Operation
from tiercluster.values.keys import Key

from .copies import FOREVER, Copies, Decoder, Read
from .feed import NearFeed


class NearState:
    """A near cache's copies, lock and thread in one process, always replaced as a whole."""

    def __init__(self, limit: int, decoder: Decoder) -> None:
        self.process = process()
        self.lock = threading.RLock()
        self.copies = Copies(limit, decoder)
        self.feed: NearFeed | None = None
        self.detach_finalizer: Callable[[], object] = lambda: None  # cancels the feed's finalizer

    def stop_soon(self) -> None:
        """Tell the thread to end, without waiting for it."""
        if self.feed is not None and self.process == process():
            self.feed.stop_soon()
            self.detach_finalizer()

    def keep(self, operation: WatchOp) -> None:
        """Keep copies of the values that were read, where that is safe."""
        if self.feed is None or self.feed.client != operation.watcher:
            return  # the state was replaced since the request
        ticket = operation.ticket
        for index, node, subscription, seq, version, ttl in operation.kept:
            key = operation.keys[index]
            data = operation.datas[index]
            flags = operation.flags[index]
            expires = FOREVER if ttl is None else operation.began + ttl
            if data is not None:
                read = Read(node, subscription, seq, key, data, flags, version, expires, ticket)
                self.copies.keep(read)

    def drop_outdated(self, operation: GetOp) -> None:
        """Drop the copies of which this read has seen another version."""
        for index, key in enumerate(operation.keys):
            found = operation.found(index)
            self.copies.saw(key, found.version if found else 0)


class NearCache:
    """A client's in-process cache of values. Threads, tasks and event loops may share it."""

    def __init__(
        self, limit: int, seeds: Iterable[str], keys: CurveKeys | None, decoder: Decoder
    ) -> None:
        self._limit = limit
        self._seeds = seeds
        self._keys = keys
        self._decoder = decoder
        # After a fork: the parent's states, which must be neither used nor garbage-collected.
        self._inherited: list[NearState] = []
        self._is_closed = False
        self.misses = 0
        self._own = NearState(limit, decoder)

    def _restart(self) -> NearState:
        past, self._own = self._own, NearState(self._limit, self._decoder)
        if past.process == process():
            past.stop_soon()
        else:
            self._inherited.append(past)
        return self._own

    def _ours(self) -> NearState:
        """Return the state of this process, creating a new state after a fork.

        Several threads may each create one; the last one stays.
        """
        own = self._own
        return own if own.process == process() else self._restart()

    def _locked(self, work: Callable[[NearState], None]) -> None:
        """Do the work under the lock; repeat it if the state was replaced meanwhile."""
        own = None
        while own is not self._own:
            own = self._ours()
            if own.lock._is_owned():  # type: ignore[attr-defined]
                own = self._restart()
            try:
                with own.lock:
                    work(own)
            except BaseException:
                self._restart()
                raise
            if own is not self._own:
                own.stop_soon()

    @property
    def copies(self) -> Copies:
        return self._own.copies

    def disconnect(self) -> None:
        """Empty the cache, and let the thread that receives invalidations end.

        The next read starts a new thread.
        """
        self._restart()

    def close(self) -> None:
        """Stop the thread. Nothing is served from this cache any more."""
        self._is_closed = True
        if self._own.feed is not None and self._own.process == process():
            self._own.feed.stop()

    # --- reads ----------------------------------------------------------------------------------

    def find(self, prefix: bytes, key: Key) -> Any:
        """Return the cached value of a user's key; ABSENT if it is not cached or is invalid."""
        if isinstance(key, str):
            try:
                encoded_key = prefix + key.encode()
            except UnicodeEncodeError:  # lone surrogates from `decode_text`
                return ABSENT
        elif isinstance(key, bytes):
            encoded_key = prefix + key
        else:
            return ABSENT
        return self.copies.find(encoded_key, monotonic())

    def find_encoded(self, encoded_key: bytes) -> Any:
        return self.copies.find(encoded_key, monotonic())

    def new_read(self, keys: Sequence[bytes]) -> GetOp:
        """Create the operation that reads missed keys, and caches their values if possible."""
        self.misses += len(keys)
        feed = self._own_feed()
        if feed is None or not feed.may_watch:
            return GetOp(keys)
        return WatchOp(keys, feed.client, monotonic(), self.copies.begin_read())

    def _own_feed(self) -> NearFeed | None:
        if self._ours().feed is None and not self._is_closed:
            self._locked(self._start_feed)
        feed = self._own.feed
        if feed is not None:
            feed.reads += 1
        return feed

    def _start_feed(self, own: NearState) -> None:
        if own.feed is not None:
            return
        own.feed = feed = NearFeed(self._seeds, self._keys, own.copies, own.lock)
        # The thread does not keep this object alive. It ends with it if nobody calls `close`.
        own.detach_finalizer = weakref.finalize(self, _stop_in_process, own.process, feed).detach
        feed.start()

    # --- around calls ---------------------------------------------------------------------------

    def around(self, operation: Operation) -> _Around:
        """Return a context manager that updates the cache before and after the operation."""
        return _Around(self, operation)

    def begin(self, operation: Operation) -> None:
        if operation.is_write and not isinstance(operation, DeletePrefixOp):
            self._locked(lambda own: own.copies.begin_write(operation.keys))

    def end(self, operation: Operation) -> None:
        if isinstance(operation, WatchOp):
            if operation.kept:
                self._locked(lambda own: own.keep(operation))
        elif isinstance(operation, DeletePrefixOp) or (
            isinstance(operation, ScanOp) and operation.to_delete
        ):
            self.forget(None)
        elif operation.is_write:
            self._locked(lambda own: own.copies.wrote(operation.keys))
        elif isinstance(operation, GetOp) and operation.meta:
            self._locked(lambda own: own.drop_outdated(operation))

    def keep_opened(self, read: GetOp, indices: set[int]) -> None:
        """Cache the values at these indices of a read, which the caller has now validated.

        They were skipped when the read ended, because they were still wrapped in their metadata.
        """
        if isinstance(read, WatchOp):
            read.kept = [kept for kept in read.kept if kept.at in indices]
            self.end(read)

    def forget(self, keys: Sequence[bytes] | None) -> None:
        """Drop the copies of these keys (None: of all), and keep none from reads under way."""
        self._locked(lambda own: own.copies.wrote_all() if keys is None else own.copies.wrote(keys))

    # --- inspection -----------------------------------------------------------------------------

    def figures(self) -> NearFigures:
        copies = self._own.copies
        feed = self._own.feed
        audited, stale = (feed.audited, feed.stale) if feed is not None else (0, 0)
        return NearFigures(
            hits=copies.hits,
            misses=self.misses,
            entries=len(copies),
            invalidations=copies.invalidations,
            resets=copies.resets,
            audited=audited,
            stale=stale,
        )

    def sample(self, count: int) -> list[tuple[bytes, int, str]]:
        """Return the encoded key, version and node of up to ``count`` random servable copies."""
        copies: list[tuple[bytes, int, str]] = []
        self._locked(lambda own: copies.extend(own.copies.copies(monotonic())))
        return chance.sample(copies, min(count, len(copies)))


class _Around:
    __slots__ = ("_near", "_operation")

    def __init__(self, near: NearCache, operation: Operation) -> None:
        self._near = near
        self._operation = operation

    def __enter__(self) -> None:
        self._near.begin(self._operation)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._near.end(self._operation)


def _stop_in_process(of: tuple[int, int], feed: NearFeed) -> None:
    if of == process():
        feed.stop()
