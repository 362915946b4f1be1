"""Keeps copies of a cluster's large values on this machine, and writes them during the transfer.

A copy belongs to one manifest, which is new for each write, and every read gets the manifest from
the cluster. So a copy is never stale, and nothing has to invalidate it.

    an upload     a second thread writes the copy from the same buffers
    a download    a second thread writes each piece of the buffer as soon as that piece is complete

If a copy fails, the transfer goes on without it. `embedded/copies.py` stores the copies, and
docs/design/large-values.md#local-copies gives the reasons for this design.
"""

from __future__ import annotations

import logging
import os
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Final

from tiercluster.cluster.cluster_store import ClusterStore, Send
from tiercluster.cluster.large.download import Download
from tiercluster.common.clock import monotonic
from tiercluster.common.threads import start_helpers
from tiercluster.embedded.copies import CopyStore, NewCopy, describe_copy
from tiercluster.embedded.engine import reraise_if_from_signal_handler
from tiercluster.errors import DiskCacheError, TierclusterError
from tiercluster.operations.buffers import allocate_writable
from tiercluster.operations.interface import Commit
from tiercluster.operations.local_directory import LocalDirectory, default_parent
from tiercluster.operations.options import DiskCacheOptions
from tiercluster.operations.part_files import PIECES_PER_WRITE, DamagedFile, regroup_buffers
from tiercluster.operations.parts import ID_BYTES, Part, bytes_of, value_id
from tiercluster.operations.steps import FileWork, Pause, Procedure
from tiercluster.values.encodings import ENVELOPE
from tiercluster.values.envelopes import Large, is_manifest
from tiercluster.values.pieces import Buffer

# The pause between two checks of another process's download doubles within these bounds.
FIRST_PAUSE_S: Final = 0.005
MAX_PAUSE_S: Final = 0.05
# Another process's download into a named directory counts as stalled after this many timeouts
# without progress. A live writer gives up after one timeout.
STALLED_TIMEOUTS: Final = 2
# How long a copy that the user has not asked for may hold up a call, by a slow disk or by another
# process that has stalled. After a longer transfer, the disk gets as long as the transfer took.
MAX_DELAY_S: Final = 2.0
MAX_STEP_PIECES: Final = 64  # how much of a value is in memory on its way into a named directory

_log = logging.getLogger("tiercluster")


class LocalCopies:
    """The copies of one client. It implements `Copies`.

    By default, they are kept in the cache of `tiercluster.local`, within its size limit, and their
    failures are not reported. In a *named* directory, the user has asked for them. They are then
    kept on any local file system, for all reads, and even for values that exceed the memory.
    """

    def __init__(self, options: DiskCacheOptions, cluster: ClusterStore) -> None:
        self._is_named = options.directory is not None
        self._options = options
        self._cluster: ClusterStore = weakref.proxy(cluster)  # It owns this object.
        self._store: CopyStore | None = None
        self._has_decided = False  # whether to keep any copies

    def close(self) -> None:
        if self._store is not None:
            self._store.close()

    def _get_store(self) -> Procedure[CopyStore | None]:
        """Return the store of the copies, or None if this client keeps none."""
        if not self._has_decided:
            parent = self._options.directory or (yield FileWork(self._choose_default_directory))
            if parent is not None:
                self._store = CopyStore(
                    parent, self._options.size_bytes, shares_size_limit=not self._is_named
                )
                self._cluster.keep_inline_limit()
            self._has_decided = True

            if self._store is not None:
                with suppress(DiskCacheError):  # The first use of the store reports any failure.
                    yield from self._run(self._store.remove_unused)
        return self._store

    def _choose_default_directory(self) -> Path | None:
        """Return the directory of `tiercluster.local`, unless copies there would not pay."""
        if self._cluster.is_on_this_machine():
            return None
        parent = Path(os.path.realpath(default_parent()))
        return None if LocalDirectory(parent).is_short_lived() else parent

    def _run[T](self, work: Callable[[], T]) -> Procedure[T]:
        """Run blocking work, in a thread if the client is async; DiskCacheError on failure."""
        try:
            result: T = yield FileWork(work)
        except (OSError, TierclusterError) as error:
            reraise_if_from_signal_handler(error)
            raise self._wrap_error(error) from error
        return result

    def _wrap_error(self, cause: Exception) -> DiskCacheError:
        place = f" {self._options.directory}" if self._is_named else ""
        return DiskCacheError(f"disk_cache{place}: {cause}")

    def _report(self, error: DiskCacheError) -> None:
        if self._cluster.on_disk_error is not None:
            self._cluster.on_disk_error(error)
        else:
            _log.info("a local copy was not used or not kept: %s", str(error))

    def _publish(self, new_copy: NewCopy, writer: _Writer) -> Procedure[None]:
        """Wait for the rest of a copy after its transfer, and publish it; report any failure."""
        max_wait_s = max(monotonic() - writer.started_at, MAX_DELAY_S)

        def finish() -> None:
            writer.finish(None if self._is_named else max_wait_s)
            new_copy.publish()

        try:
            yield from self._run(finish)
        except DiskCacheError as error:
            self._report(error)

    # --- writes -----------------------------------------------------------------------------------

    def upload(self, key: bytes, value: Large, commit: Commit, send: Send) -> Procedure[int]:
        """Upload a value by calling ``send``, and keep a copy if the cluster stores its files."""
        store = yield from self._get_store()
        if store is None:
            return (yield from send(value, commit))

        # The copy's checksums depend on the id, so the id is chosen before the upload begins.
        new_id = value_id(key, os.urandom(ID_BYTES))
        new_copy = NewCopy(store, describe_copy(key, new_id, value.size_bytes), key)
        is_in_files = False

        def write_copy() -> None:
            new_copy.reserve()
            step_bytes = bytes_of(PIECES_PER_WRITE)
            for number, views in enumerate(regroup_buffers(value.buffers, step_bytes)):
                new_copy.write(number * step_bytes, views)

        def commit_and_note(entry: bytes) -> Procedure[int]:
            nonlocal is_in_files
            is_in_files = is_manifest(entry, ENVELOPE)  # If no disk takes it, it becomes an entry.
            return commit(entry)

        # The caller may change the value as soon as we return. So the copy is either complete by
        # then, or is never published.
        try:
            writer = _Writer(write_copy)
            version = yield from send(value._replace(id=new_id), commit_and_note)
            if version and is_in_files:
                yield from self._publish(new_copy, writer)
            return version
        finally:
            new_copy.close()

    # --- reads ------------------------------------------------------------------------------------

    def download(self, download: Download) -> _CopiedDownload:
        return _CopiedDownload(self, download)

    def read(self, download: Download, *, is_writable: bool) -> Procedure[Buffer | None]:
        """Return a value from its copy, or download it and keep a copy.

        Failures of the cluster are raised, as by `Download`.

        Returns:
            The value, which is bytes only if it was not mapped. None if the caller must download
            it without a copy.
        """
        store = yield from self._get_store()
        if store is None:
            return None

        manifest = download.manifest
        copy = describe_copy(download.encoded_key, manifest.id, manifest.value_bytes)
        new_copy = NewCopy(store, copy, download.encoded_key)
        try:
            mapped = yield from self._find_or_reserve(store, copy, new_copy, is_writable)
            if mapped is not None:
                yield from download.keep()  # The nodes count a hit, and so evict the value later.
                return mapped

            if self._is_named:
                return (yield from self._download_to_disk(download, new_copy, is_writable))
            return (yield from self._download_to_memory(download, new_copy, is_writable))
        except DiskCacheError as error:
            self._report(error)
            return None
        finally:
            new_copy.close()

    def _find_or_reserve(
        self, store: CopyStore, copy: Part, new_copy: NewCopy, is_writable: bool
    ) -> Procedure[memoryview | None]:
        """Map a copy, waiting for another process that is already writing it.

        Returns:
            The mapped value, or None if ``new_copy`` has been reserved and must be filled.
        """

        def find() -> memoryview | None:
            try:
                return store.find(copy, is_writable=is_writable)
            except DamagedFile as damage:
                self._report(self._wrap_error(damage))
                return None

        max_stall_s = MAX_DELAY_S
        if self._is_named:
            max_stall_s = STALLED_TIMEOUTS * self._cluster.access.timeout

        previous_write_ns = None
        progress_at = 0.0
        pause_s = FIRST_PAUSE_S
        while True:
            mapped = yield from self._run(find)
            if mapped is not None:
                return mapped
            if (yield from self._run(new_copy.reserve)):
                return None

            # Another process is ahead of us. Wait for as long as it makes progress.
            last_write_ns = yield from self._run(partial(store.last_write_ns, copy))
            if last_write_ns != previous_write_ns:
                previous_write_ns = last_write_ns
                progress_at = monotonic()
            elif monotonic() > progress_at + max_stall_s:
                yield from self._run(partial(store.remove_unfinished, copy))
                stall = OSError("another process was downloading the same value, and has stalled")
                raise self._wrap_error(stall)
            yield Pause(pause_s)
            pause_s = min(2 * pause_s, MAX_PAUSE_S)

    def _download_to_memory(
        self, download: Download, new_copy: NewCopy, is_writable: bool
    ) -> Procedure[Buffer]:
        """Download a value as if there were no copies, and write its copy on the side."""

        def fill(into: memoryview) -> Procedure[None]:
            writer = yield from _read_while_writing(download, new_copy, 0, into)
            yield from self._publish(new_copy, writer)

        return download.whole(is_writable, fill)

    def _download_to_disk(
        self, download: Download, new_copy: NewCopy, is_writable: bool
    ) -> Procedure[memoryview]:
        """Download a value into its copy through a buffer of limited size, and map the copy."""
        yield from download.check()

        size_bytes = download.manifest.value_bytes
        buffer = memoryview(allocate_writable(min(size_bytes, bytes_of(MAX_STEP_PIECES))))
        for offset in range(0, size_bytes, len(buffer)):
            into = buffer[: size_bytes - offset]
            writer = yield from _read_while_writing(download, new_copy, offset, into)
            yield from self._run(writer.finish)

        yield from self._run(new_copy.publish)
        return (yield from self._run(partial(new_copy.map, is_writable=is_writable)))


class _CopiedDownload:
    """A `Download` that uses the local copy, or only the cluster if there can be none."""

    def __init__(self, copies: LocalCopies, download: Download) -> None:
        self.manifest = download.manifest
        self.keep = download.keep
        self.read = download.read
        self._copies = copies
        self._download = download

    def open(self) -> Procedure[memoryview | None]:
        yield from self._download.open()
        content = yield from self._copies.read(self._download, is_writable=False)
        return None if content is None else memoryview(content)

    def whole(self, is_writable: bool) -> Procedure[Buffer]:
        content = yield from self._copies.read(self._download, is_writable=is_writable)
        if content is None:
            return (yield from self._download.whole(is_writable))
        if is_writable or isinstance(content, bytes):
            return content
        as_bytes: bytes = yield FileWork(partial(bytes, content))
        return as_bytes


def _read_while_writing(
    download: Download, new_copy: NewCopy, offset: int, into: memoryview
) -> Procedure[_Writer]:
    """Fill a buffer with the value's bytes from ``offset`` on, and write them as they arrive.

    Returns:
        The writer, which may still be busy with the last bytes.
    """
    step_bytes = bytes_of(PIECES_PER_WRITE)
    filled_sizes = SimpleQueue[int | None]()  # None ends the writer
    announced_bytes = 0

    def note_filled(size_bytes: int) -> None:
        nonlocal announced_bytes
        whole_steps_bytes = size_bytes - size_bytes % step_bytes
        if whole_steps_bytes > announced_bytes:  # Threads may race here, which only repeats a size.
            announced_bytes = whole_steps_bytes
            filled_sizes.put(whole_steps_bytes)

    def write_filled_bytes() -> None:
        written_bytes = 0
        for filled_bytes in iter(filled_sizes.get, None):
            if filled_bytes > written_bytes:
                new_copy.write(offset + written_bytes, [into[written_bytes:filled_bytes]])
                written_bytes = filled_bytes

    try:
        writer = _Writer(write_filled_bytes)
        yield from download.read(offset, into, note_filled)
        filled_sizes.put(len(into))
    finally:
        filled_sizes.put(None)
    return writer


class _Writer:
    """Calls ``write`` in a new thread. If that thread never starts, `finish` calls it."""

    def __init__(self, write: Callable[[], None]) -> None:
        self.started_at = monotonic()
        self._unclaimed = [write]  # Only one thread can pop it.
        self._has_ended = threading.Event()
        self._failure: str | None = "its writer was interrupted"
        start_helpers(self._write_unless_claimed, 1)

    def finish(self, max_wait_s: float | None = None) -> None:
        """Wait until everything is written. Raise OSError if that has failed or takes too long."""
        self._write_unless_claimed()
        if not self._has_ended.wait(max_wait_s):
            raise OSError("the disk is slower than the network")
        if self._failure is not None:
            raise OSError(self._failure)

    def _write_unless_claimed(self) -> None:
        try:
            write = self._unclaimed.pop()
        except IndexError:
            return

        try:
            write()
            self._failure = None
        except Exception as error:  # noqa: BLE001 - a thread's outermost handler; `finish` raises
            self._failure = str(error)  # The error itself would keep the value in memory.
        finally:
            del write  # While a view of a `BytesIO` is left, its owner would copy the value.
            self._has_ended.set()
