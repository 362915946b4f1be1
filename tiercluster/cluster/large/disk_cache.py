"""Caches copies of large values on the reader's disk, where all processes of a user share them.

A copy is named after its manifest, which is new for each write, and every read gets the manifest
from the cluster. So a copy is never stale, and nothing has to invalidate it.

    DIRECTORY/tiercluster-UID/copies/    locked while a process makes room in it
        KEY-MANIFEST-SIZE                the whole value as one `PartFile`; mtime: its last use
        KEY-MANIFEST-SIZE.part           a download, locked by its writer; others wait for it

The locks are those of flock(2), so they end with their process. The reasons for this design are in
docs/design/large-values.md#the-readers-disk-cache.
"""

from __future__ import annotations

import os
import re
import shutil
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import lru_cache, partial
from pathlib import Path
from random import SystemRandom
from typing import NamedTuple

from xxhash import xxh3_128_hexdigest

from tiercluster.common.clock import monotonic
from tiercluster.common.formats import check_formats, record_formats
from tiercluster.common.units import short_size
from tiercluster.errors import DiskCacheError, TierclusterError, Unavailable
from tiercluster.operations.local_directory import (
    COPIES,
    TAGS,
    LocalDirectory,
    LockFile,
    network_file_system,
)
from tiercluster.operations.options import DiskCacheOptions
from tiercluster.operations.part_files import PIECES_PER_WRITE, DamagedFile, PartFile, file_bytes
from tiercluster.operations.parts import PART_PIECES, Part, bytes_of
from tiercluster.operations.steps import FileWork, Pause, Procedure
from tiercluster.platforms import file_locks
from tiercluster.platforms.portable import system
from tiercluster.values.sections import Buffer

from .download import Download

PARTIAL = ".part"
NEW = "new"
# The pause between two checks of another process's download doubles within these bounds.
FIRST_PAUSE_S = 0.005
MAX_PAUSE_S = 0.1
# Another process's download counts as stalled after this many timeouts without progress. A live
# writer gives up after one timeout.
STALLED_TIMEOUTS = 2
MAX_STEP_PIECES = 2 * PART_PIECES  # the most pieces downloaded in one step
QUICK_STEP_DIVISOR = 4  # a step should take less than the timeout divided by this
# Other programs are left 1/SPARE_SPACE_DIVISOR of the file system, but at most MAX_SPARE_BYTES.
SPARE_SPACE_DIVISOR = 20
MAX_SPARE_BYTES = 2**30

_NAME = re.compile(r"[0-9a-f]{32}-[0-9a-f]{32}-(?P<size_bytes>[0-9]+)(\.part)?")


class CopiedDownload:
    """A `Download` that uses the local disk cache, or only the cluster if that cache fails."""

    def __init__(
        self,
        options: DiskCacheOptions,
        download: Download,
        timeout: float,
        report: Callable[[TierclusterError], None],
    ) -> None:
        self.manifest = download.manifest
        self.keep = download.keep
        self.read = download.read
        self._download = download
        self._map_local_copy = partial(read, options, download, timeout=timeout, report=report)

    def open(self) -> Procedure[memoryview | None]:
        yield from self._download.open()
        return (yield from self._map_local_copy(is_writable=False))

    def whole(self, is_writable: bool) -> Procedure[Buffer]:
        """Return the whole value from the disk cache, or from the cluster if that cache fails."""
        mapped = yield from self._map_local_copy(is_writable)
        if mapped is None:
            return (yield from self._download.whole(is_writable))
        if is_writable:
            return mapped
        value: bytes = yield FileWork(mapped.tobytes)
        return value


def read(
    options: DiskCacheOptions,
    download: Download,
    is_writable: bool,
    timeout: float,
    report: Callable[[TierclusterError], None],
) -> Procedure[memoryview | None]:
    """Memory-map the local copy of a value, downloading the value first if there is no copy.

    Failures of the cluster are raised, as by `Download`.

    Returns:
        The mapped value. None if the cache directory is unusable; ``report`` then gets the error.
    """
    copy = _LocalCopy(options, download, is_writable, report)
    try:
        mapped = yield from _find_or_reserve(copy, download, STALLED_TIMEOUTS * timeout)
        if mapped:
            return mapped
        return (yield from _fill(copy, download, timeout))
    except DiskCacheError as error:
        report(error)
        return None
    finally:
        copy.close()


def _find_or_reserve(
    copy: _LocalCopy, download: Download, max_stall_s: float
) -> Procedure[memoryview | None]:
    """Find the local copy, waiting for another process that is already downloading it.

    Returns:
        The mapped value, or None if a file has been reserved that the caller must fill.
    """
    previous_mtime = None
    progress_at = 0.0
    pause_s = FIRST_PAUSE_S
    while True:
        mapped = yield from copy.run(copy.find)
        if mapped:
            return mapped

        # Check that the value still exists, or we would evict other copies for nothing.
        yield from download.check()

        # Reserving fails if another process is ahead, and then gives the time of its last write.
        other_writer_mtime = yield from copy.run(copy.reserve)
        if other_writer_mtime is None:
            return None

        # Another process is ahead of us. Wait for as long as it makes progress.
        if other_writer_mtime != previous_mtime:
            previous_mtime = other_writer_mtime
            progress_at = monotonic()
        elif monotonic() > progress_at + max_stall_s:
            yield from copy.run(copy.remove_stalled_download_and_raise)
        yield Pause(pause_s)
        pause_s = min(2 * pause_s, MAX_PAUSE_S)


def _fill(copy: _LocalCopy, download: Download, timeout: float) -> Procedure[memoryview]:
    """Download the value into the reserved file, publish the file and map it.

    Each step downloads a number of pieces of 1 MiB. That number doubles only while steps are quick,
    because waiting processes must see the file grow.
    """
    size_bytes = download.manifest.value_bytes
    buffer = memoryview(bytearray(min(size_bytes, bytes_of(MAX_STEP_PIECES))))
    step_pieces = PIECES_PER_WRITE
    offset = 0

    while offset < size_bytes:
        chunk = buffer[: min(bytes_of(step_pieces), size_bytes - offset)]
        started_at = monotonic()
        yield from download.read(offset, chunk)
        yield from copy.run(partial(copy.write, offset, chunk))
        offset += len(chunk)

        was_quick = monotonic() - started_at < timeout / QUICK_STEP_DIVISOR
        if was_quick:
            step_pieces = min(2 * step_pieces, MAX_STEP_PIECES)
        else:
            step_pieces = max(step_pieces // 2, PIECES_PER_WRITE)

    return (yield from copy.run(copy.publish))


@lru_cache(1)
def _directory_of(parent: Path, user: int) -> LocalDirectory:
    """Return the cache directory's paths, memoized for each user id.

    Only the paths are memoized. The directory itself is still checked at every use.
    """
    return LocalDirectory(parent)


class _PartialFile(NamedTuple):
    file: LockFile
    writer: PartFile


class _LocalCopy:
    """The file operations for one read of a value through the disk cache.

    All operations except `close` block, and must be called through `run`.
    """

    def __init__(
        self,
        options: DiskCacheOptions,
        download: Download,
        is_writable: bool,
        report: Callable[[TierclusterError], None],
    ) -> None:
        self._options = options
        self._is_writable = is_writable
        self._report = report
        self._directory = _directory_of(options.directory, system.geteuid())

        # The copy has the format of a single part that spans the whole value, uncompressed.
        manifest = download.manifest
        self._part = Part(
            manifest.id,
            number=0,
            offset=0,
            size_bytes=manifest.value_bytes,
            key=download.encoded_key,
        )
        self._key_hash = xxh3_128_hexdigest(download.encoded_key)
        self._name = f"{self._key_hash}-{manifest.id.hex()}-{file_bytes(self._part)}"
        self._partial_name = f"{self._name}{PARTIAL}"

        # The file that this process is downloading, if any.
        self._partial: _PartialFile | None = None
        self._work_lock = threading.Lock()
        self._is_closed = False

    def run[T](self, work: Callable[[], T]) -> Procedure[T]:
        """Run blocking file I/O, in a thread if the client is async; DiskCacheError on failure."""
        result: T = yield FileWork(partial(self._run_unless_closed, work))
        return result

    def _run_unless_closed[T](self, work: Callable[[], T]) -> T | None:
        """Run file I/O and return its result, or return None if this object has been closed."""
        try:
            with self._work_lock:
                if self._is_closed:
                    return None
                return work()
        except (OSError, Unavailable) as error:
            raise self._wrap_error(error) from error
        finally:
            if self._is_closed:  # `close` could not clean up while we held the lock
                self.close()

    def _wrap_error(self, cause: Exception) -> DiskCacheError:
        return DiskCacheError(f"disk_cache {self._options.directory}: {cause}")

    def close(self) -> None:
        """Remove the file of an unfinished download.

        A cancelled task may call this while its worker thread is still writing. The worker then
        removes the file when it is done, so that no descriptor is closed while in use.
        """
        self._is_closed = True
        is_worker_idle = self._work_lock.acquire(blocking=False)
        if not is_worker_idle:
            return
        unfinished = self._partial
        self._partial = None
        self._work_lock.release()
        if unfinished is None:
            return

        with suppress(OSError, Unavailable), self._open_folder() as folder:
            path = folder / self._partial_name
            if _is_same_file(unfinished.file.descriptor, path):
                path.unlink()
        unfinished.file.close()

    def _open_folder(self) -> AbstractContextManager[Path]:
        return self._directory.opened_copies()

    # --- a hit ------------------------------------------------------------------------------------

    def find(self) -> memoryview | None:
        """Map the local copy, or return None. A damaged copy is reported and removed."""
        try:
            descriptor = self._directory.open_file(f"{COPIES}/{self._name}", os.O_RDONLY)
        except FileNotFoundError:
            return None

        try:
            return PartFile(self._part, descriptor).map(self._is_writable, touches=True)
        except DamagedFile as damage:
            self._report(self._wrap_error(damage))
            with suppress(FileNotFoundError), self._open_folder() as folder:
                # A newer version of tiercluster may have written the file, in a format that only
                # looks damaged to us. This raises in that case, so that the file stays.
                check_formats(folder)
                path = folder / self._name
                if _is_same_file(descriptor, path):
                    path.unlink()
        finally:
            os.close(descriptor)
        return None

    # --- a miss -----------------------------------------------------------------------------------

    def reserve(self) -> int | None:
        """Make room for the value and create its download file, unless another process is ahead.

        Returns:
            None if the file was created. Otherwise the caller must wait, and gets a modification
            time that changes whenever the other process makes progress.
        """
        self._create_folder()
        with self._open_folder() as folder:
            partial_path = folder / self._partial_name
            if _is_being_written(partial_path):
                return _mtime(partial_path)

            folder_lock = LockFile(*file_locks.for_folder(folder))
            with folder_lock.taken(file_locks.EXCLUSIVE) as has_lock:
                if not has_lock:
                    return _mtime(folder)
                # Look again, now that we hold the lock. Check for the download before the finished
                # copy, or we would miss a download that is renamed between the two checks.
                if _is_being_written(partial_path) or (folder / self._name).exists():
                    return _mtime(folder)

                record_formats(folder, ("copies", "parts"))
                _make_room(folder, self._key_hash, file_bytes(self._part), self._options.size_bytes)
                self._partial = self._create_partial_file(partial_path)
        return None

    def _create_folder(self) -> None:
        """Create the cache folder, private to this user, unless it exists. It must be local."""
        directory = self._directory
        if directory.copies.is_dir() and not directory.copies.is_symlink():
            return

        file_system = network_file_system(directory.parent)
        if file_system:
            raise OSError(f"it is on a network file system ({file_system}): choose a local disk")

        directory.parent.mkdir(0o700, parents=True, exist_ok=True)
        directory.path.mkdir(0o700, exist_ok=True)
        with self._open_folder() as folder:
            folder.mkdir(0o700, exist_ok=True)
            for name, text in TAGS.items():
                (folder / name).write_text(text)

    def _create_partial_file(self, path: Path) -> _PartialFile:
        """Create, lock and allocate the download file.

        The file is renamed to ``path`` only after locking, because an unlocked download looks
        abandoned to other processes.
        """
        temporary_path = path.with_name(NEW)
        file = LockFile(temporary_path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            file.take(file_locks.EXCLUSIVE)
            writer = PartFile(self._part, file.descriptor)
            writer.allocate()
            temporary_path.rename(path)
        except BaseException:
            file.close()
            temporary_path.unlink(missing_ok=True)
            raise
        return _PartialFile(file, writer)

    def remove_stalled_download_and_raise(self) -> None:
        """Remove a stopped process's download, so that later reads do not wait for it, and fail."""
        with self._open_folder() as folder:
            (folder / self._partial_name).unlink(missing_ok=True)
        raise OSError("another process was downloading the same value, and has stalled")

    def write(self, start: int, data: memoryview) -> None:
        assert self._partial is not None
        self._partial.writer.write(start, (data,))

    def publish(self) -> memoryview:
        """Make a finished download available to other processes, and return it memory-mapped.

        The file becomes read-only, and is renamed from its temporary name. If it was removed during
        the download, it is only mapped.
        """
        assert self._partial is not None
        file, writer = self._partial
        writer.seal()

        with suppress(FileNotFoundError), self._open_folder() as folder:
            path = folder / self._partial_name
            if _is_same_file(file.descriptor, path):
                path.rename(folder / self._name)

        value = writer.map(self._is_writable)
        self._partial = None
        file.close()
        return value


# --- eviction -------------------------------------------------------------------------------------


def _make_room(folder: Path, key_hash: str, needed_bytes: int, limit_bytes: int) -> None:
    """Evict cached copies until a new copy of this key fits.

    The caller must hold the folder's lock.

    Raises:
        OSError: The copy cannot fit. If the sizes alone show that, no live copy has been evicted.
    """
    sizes = _remove_obsolete_files(folder, key_hash)

    # The new copy must stay within the cache's size limit, and must leave some of the disk free.
    disk = shutil.disk_usage(folder)
    keep_free_bytes = min(disk.total // SPARE_SPACE_DIVISOR, MAX_SPARE_BYTES)
    room_in_cache_bytes = limit_bytes - sum(sizes.values())
    room_on_disk_bytes = disk.free - keep_free_bytes
    room_bytes = min(room_in_cache_bytes, room_on_disk_bytes)

    # Evict nothing if even all finished copies together would not make enough room.
    evictable_names = [name for name in sizes if not name.endswith(PARTIAL)]
    evictable_bytes = sum(sizes[name] for name in evictable_names)
    if room_bytes + evictable_bytes < needed_bytes:
        raise OSError(
            f"no room for a value of {short_size(needed_bytes)}: disk_cache_size is "
            f"{short_size(limit_bytes)}, and the disk has {short_size(disk.free)} free"
        )

    while room_bytes < needed_bytes:
        if not evictable_names:
            raise OSError(
                "no room for another value: the files that fill the disk cache cannot be deleted"
            )
        victim = _choose_victim(folder, evictable_names)
        evictable_names.remove(victim)
        with suppress(PermissionError):  # Windows cannot delete a mapped file
            (folder / victim).unlink(missing_ok=True)
            room_bytes += sizes[victim]


def _remove_obsolete_files(folder: Path, key_hash: str) -> dict[str, int]:
    """Delete abandoned downloads and older values of a key; return the other sizes by name."""
    (folder / NEW).unlink(missing_ok=True)

    sizes = {}
    for name in os.listdir(folder):
        match = _NAME.fullmatch(name)
        if match:
            sizes[name] = int(match["size_bytes"])

    obsolete_names = [name for name in sizes if _is_obsolete(folder, name, key_hash)]
    for name in obsolete_names:
        # If deleting fails, the file's size stays in the result. That happens to a download that
        # has just been completed and renamed, and to a mapped file on Windows.
        with suppress(FileNotFoundError, PermissionError):
            (folder / name).unlink()
            del sizes[name]
    return sizes


def _is_obsolete(folder: Path, name: str, key_hash: str) -> bool:
    """Return whether a cached file is an abandoned download, or an older value of this key."""
    if name.endswith(PARTIAL):
        return not _is_being_written(folder / name)
    return name.startswith(key_hash)


def _choose_victim(folder: Path, names: list[str]) -> str:
    """Choose a copy to evict: the less recently used of two random copies.

    With exact LRU, a loop over slightly more data than fits would never hit. See Psounis and
    Prabhakar, INFOCOM 2001.
    """
    drawn = SystemRandom().sample(names, min(2, len(names)))  # leaves the application's seed alone
    return min(drawn, key=lambda name: _mtime(folder / name))


def _is_being_written(path: Path) -> bool:
    """Return whether a process holds the lock of this download file."""
    try:
        return LockFile(path, os.O_RDONLY | system.O_NONBLOCK).is_held
    except FileNotFoundError:
        return False


def _is_same_file(descriptor: int, path: Path) -> bool:
    """Return whether the path still names the open file; FileNotFoundError if the path is gone."""
    # The device is the same, but Wine forgets it when an open file is renamed.
    return os.fstat(descriptor).st_ino == path.stat().st_ino


def _mtime(path: Path) -> int:
    """Return a file's modification time in nanoseconds. A missing file counts as the oldest."""
    try:
        return path.stat().st_mtime_ns
    except FileNotFoundError:
        return 0
