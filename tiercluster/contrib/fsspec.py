"""A file system for fsspec that caches the blocks of another: ``tiercluster::s3://bucket/key``.

The key of a block names the version of its file, so nothing is ever invalidated.
"""

from __future__ import annotations

import errno
import json
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import lru_cache
from hashlib import sha256
from itertools import groupby
from typing import Any, NamedTuple

import fsspec
from fsspec.archive import AbstractArchiveFileSystem
from fsspec.implementations.chained import ChainedFileSystem
from fsspec.spec import AbstractBufferedFile

from tiercluster import Client
from tiercluster.client.setup import api_of, runner_of
from tiercluster.values.envelopes import NO_METADATA
from tiercluster.values.serialization import DEFAULT

from .settings import Location, client_for_bytes

BLOCK_BYTES = 2**20
MAX_BLOCKS = 16  # in one request, to the cluster or the target
MAX_CLIENTS = 16  # kept for the next file system with the same options
RECENT_S = 2.0  # a file may change again within this time, and keep its time of modification
MAX_EPOCH_S = 1e11  # a greater time is in milliseconds

# Fields of `info`, in lower case and without punctuation.
_HASH_FIELDS = frozenset(
    {"etag", "generation", "versionid", "md5hash", "contentmd5", "digest", "sha", "hex", "blobid"}
)
_TIME_FIELDS = frozenset(
    {"mtime", "lastmodified", "modified", "modify", "modificationtime", "updated"}
)
_VERSION_FIELDS = _HASH_FIELDS | _TIME_FIELDS | {"size", "created"}


class Version(NamedTuple):
    """Identifies one version of a remote file.

    Attributes:
        name: A hash of the file system, the path, and metadata such as the ETag.
        size: The file's size in bytes.
    """

    name: str
    size: int


def _forwarding_method(name: str) -> Callable[..., Any]:
    """Create a method that calls the target file system's method of this name."""

    def method(self: TierclusterFileSystem, *args: Any, **kwargs: Any) -> Any:
        return getattr(self.fs, name)(*args, **kwargs)

    method.__name__ = name
    return method


class TierclusterFileSystem(ChainedFileSystem):
    """An fsspec file system that caches the blocks of another file system in the cluster.

    It is registered as the ``tiercluster`` protocol, as in ``tiercluster::s3://bucket/key``. Only
    reads are cached; all other operations go straight to the target. If a file changes after it was
    opened, reading a block that is not cached raises OSError (``ESTALE``).

    Args:
        fs: The target file system.
        nodes: Node addresses, a ``tier://`` URL, the path of a local cache, or a `Client`.
        target_protocol: The target's protocol, if ``fs`` is not given.
        target_options: The target's options, if ``fs`` is not given.
        **options: Any argument of `Client`, ``url`` and ``hmac_key``. ``timeout`` defaults to 10 s.

    Raises:
        ValueError: An argument has an invalid value.
        TypeError: An argument is unknown or has the wrong type.
    """

    protocol = "tiercluster"
    # fsspec would keep an instance for each thread, and could reuse one whose client is closed.
    cachable = False

    def __init__(
        self,
        fs: Any = None,
        *,
        nodes: Location | Sequence[str] | Client | None = None,
        target_protocol: str | None = None,
        target_options: Mapping[str, Any] | None = None,
        fo: object = None,  # fsspec passes it along a chain
        asynchronous: bool = False,  # zarr asks for it, and otherwise calls us in threads
        **options: Any,
    ) -> None:
        if (fs is None) == (target_protocol is None):
            raise ValueError(
                "specify exactly one target: tiercluster::s3://..., fs= or target_protocol="
            )
        super().__init__()

        if fs is None:
            fs = fsspec.filesystem(target_protocol, **(target_options or {}))
        self.fs = fs
        self.sep = self.fs.sep
        self.root_marker = self.fs.root_marker

        settings = tuple(sorted((name, _hashable(value)) for name, value in options.items()))
        if isinstance(nodes, Client):  # Bypass the shared clients, which would keep it alive.
            self.client = client_for_bytes(nodes, dict(settings), "fsspec")
        else:
            self.client = _shared_client(_hashable(nodes), settings)
        self._target = self.fs.to_dict(include_password=False)

        # fsspec also calls these on the class, which has no target.
        self._strip_protocol = self._strip_own_protocol
        self._parent = self.fs._parent

    def _strip_own_protocol(self, path: Any) -> Any:
        """Remove our prefix and the target's protocol from a path, or from each in a list."""
        if isinstance(path, list):
            return [self._strip_own_protocol(item) for item in path]
        if isinstance(path, str):
            path = path.removeprefix("tiercluster::").removeprefix("tiercluster://")
        return self.fs._strip_protocol(path)

    def unstrip_protocol(self, name: str) -> str:
        return f"tiercluster::{self.fs.unstrip_protocol(self._strip_own_protocol(name))}"

    @property
    def transaction(self) -> Any:
        return self.fs.transaction

    def open(self, path: Any, mode: str = "rb", *args: Any, **kwargs: Any) -> Any:
        if mode in ("r", "rb", "rt"):
            return super().open(path, mode, *args, **kwargs)
        return self.fs.open(self._strip_own_protocol(path), mode, *args, **kwargs)

    def _open(self, path: str, mode: str = "rb", autocommit: bool = True, **kwargs: Any) -> Any:
        """Open a file for reading: through the cache if that is safe, and otherwise directly."""
        # An option for the target, such as ``version_id``, may ask for different contents.
        has_only_generic_options = kwargs.keys() <= {
            "block_size",
            "cache_type",
            "cache_options",
            "size",
        }
        version = self.version(path) if has_only_generic_options else None
        if version is None:
            return self.fs.open(path, mode, **kwargs)

        kwargs["size"] = version.size
        return CachedFile(self, path, version, **kwargs)

    def cat_file(
        self, path: Any, start: int | None = None, end: int | None = None, **kwargs: Any
    ) -> bytes:
        """Read a file or a range of it. Any options for the target bypass the cache."""
        path = self._strip_own_protocol(path)
        version = None if kwargs else self.version(path)
        if version is None:
            return self.fs.cat_file(path, start=start, end=end, **kwargs)

        start, end, _ = slice(start, end).indices(version.size)
        return self.read_range(path, version, start, end)

    def version(self, path: str) -> Version | None:
        """Ask the target file system for the current version of a file.

        Returns:
            None if a change might not show in the file's metadata. Such a file is not cached.
        """
        if isinstance(self.fs, AbstractArchiveFileSystem):  # Times in an archive are arbitrary.
            return None

        self.fs.invalidate_cache(path)
        self.fs.invalidate_cache(self._parent(path))  # FTP answers from the folder's listing.
        info = self.fs.info(path)

        fields = _version_fields(info)
        is_regular_file = info.get("type") == "file" and "size" in fields
        if not _would_show_change(fields) or not is_regular_file:
            return None

        identity = json.dumps(
            [self._target, path, fields, BLOCK_BYTES], sort_keys=True, default=repr
        )
        return Version(name=sha256(identity.encode()).hexdigest(), size=fields["size"])

    def read_range(self, path: str, version: Version, start: int, end: int) -> bytes:
        """Read the bytes from ``start`` up to ``end`` or the file's end, through the cache."""
        end = min(end, version.size)
        if start >= end:
            return b""

        first_block = start // BLOCK_BYTES
        last_block = (end - 1) // BLOCK_BYTES
        blocks: list[bytes] = []
        for batch_start in range(first_block, last_block + 1, MAX_BLOCKS):
            batch_end = min(batch_start + MAX_BLOCKS, last_block + 1)
            blocks += self._read_blocks(path, version, range(batch_start, batch_end))

        # Trim the end before the start, because the first block may also be the last.
        blocks[-1] = blocks[-1][: end - last_block * BLOCK_BYTES]
        blocks[0] = blocks[0][start - first_block * BLOCK_BYTES :]
        return b"".join(blocks)

    def _read_blocks(self, path: str, version: Version, numbers: range) -> list[bytes]:
        """Return a file's blocks from the cache, and fetch and cache any that are missing."""
        api = api_of(self.client)
        run = runner_of(self.client)
        keys = {number: f"fsspec/{version.name}/{number}" for number in numbers}
        blocks_by_key: dict[str, Any] = {}
        run(api.errors.or_recompute(api.get_many(keys.values(), blocks_by_key)))

        def is_missing(number: int) -> bool:
            block = blocks_by_key.get(keys[number])
            expected_bytes = min(version.size - number * BLOCK_BYTES, BLOCK_BYTES)
            return not isinstance(block, bytes) or len(block) != expected_bytes

        # Each run of consecutive missing blocks is fetched with one request.
        gaps = [list(group) for missing, group in groupby(numbers, is_missing) if missing]
        for gap in gaps:
            for number, block in zip(gap, self._fetch_blocks(path, version, gap), strict=True):
                key = keys[number]
                store = api.put(key, block, DEFAULT, NO_METADATA)  # It may replace an invalid one.
                blocks_by_key[key] = block
                run(api.errors.best_effort(store, fallback=False))

        return [blocks_by_key[key] for key in keys.values()]

    def _fetch_blocks(self, path: str, version: Version, numbers: Sequence[int]) -> list[bytes]:
        """Read consecutive blocks from the target; OSError if the file's version has changed."""
        start = numbers[0] * BLOCK_BYTES
        end = min((numbers[-1] + 1) * BLOCK_BYTES, version.size)
        data = self.fs.cat_file(path, start=start, end=end)

        # If the file was overwritten since we opened it, these are blocks of the new file. Caching
        # them under the old version would give its readers a mix of both files.
        if self.version(path) != version:
            raise OSError(errno.ESTALE, "the file changed while it was being read", path)

        if len(data) == version.size:  # A web server may ignore the range, and send the whole file.
            data = data[start:end]
        if len(data) != end - start:
            raise OSError(
                errno.EIO,
                f"the underlying file system returned {len(data)} bytes instead of {end - start}",
                path,
            )

        return [data[offset : offset + BLOCK_BYTES] for offset in range(0, len(data), BLOCK_BYTES)]


for _name in (
    *("ls", "info", "exists", "lexists", "isdir", "isfile", "find", "glob", "walk", "du"),
    *("expand_path", "created", "modified", "ukey", "checksum", "sign", "invalidate_cache"),
    *("mkdir", "makedirs", "rmdir", "rm", "rm_file", "cp_file", "copy", "mv", "touch"),
    *("put", "put_file", "pipe", "pipe_file", "start_transaction", "end_transaction"),
):
    setattr(TierclusterFileSystem, _name, _forwarding_method(_name))


class CachedFile(AbstractBufferedFile):
    """A read-only file that reads one fixed version of a remote file through the block cache."""

    def __init__(
        self, fs: TierclusterFileSystem, path: str, version: Version, **options: Any
    ) -> None:
        self._version = version
        super().__init__(fs, path, "rb", **options)

    def _fetch_range(self, start: int, end: int) -> bytes:
        return self.fs.read_range(self.path, self._version, start, end)


def _version_fields(info: Mapping[str, Any]) -> dict[str, Any]:
    """Pick the fields of a file's ``info`` that identify its version, under normalized names."""
    normalized = {}
    for name, value in info.items():
        plain_name = "".join(character for character in name if character.isalnum())
        normalized[plain_name.lower()] = value

    return {name: normalized[name] for name in _VERSION_FIELDS if normalized.get(name) is not None}


def _would_show_change(fields: Mapping[str, Any]) -> bool:
    """Return whether any change to a file would also change these metadata fields."""
    timestamps = [_to_unix_time(fields[name]) for name in _TIME_FIELDS if name in fields]
    modification_times = [timestamp for timestamp in timestamps if timestamp is not None]

    # A file that has just changed may change again and keep its modification time. Even an ETag
    # does not help then, because nginx derives it from that time.
    if any(modified_at > time.time() - RECENT_S for modified_at in modification_times):
        return False

    has_hash = any(name in fields for name in _HASH_FIELDS)
    return has_hash or bool(modification_times)


def _to_unix_time(timestamp: object) -> float | None:
    """Convert a file's timestamp to Unix seconds; None if its format is unknown."""
    if isinstance(timestamp, datetime):
        return timestamp.timestamp()

    if isinstance(timestamp, int | float):
        is_in_seconds = timestamp < MAX_EPOCH_S
        return timestamp if is_in_seconds else timestamp / 1000

    if isinstance(timestamp, str):
        for parse in (_parse_ftp_time, datetime.fromisoformat, parsedate_to_datetime):
            with suppress(ValueError):
                parsed = parse(timestamp)
                return parsed.replace(tzinfo=parsed.tzinfo or UTC).timestamp()
    return None


def _parse_ftp_time(text: str) -> datetime:
    """Parse an FTP timestamp (RFC 3659, section 2.3)."""
    return datetime.strptime(text.partition(".")[0], "%Y%m%d%H%M%S").replace(tzinfo=UTC)


def _hashable(value: Any) -> Any:
    return tuple(value) if isinstance(value, list) else value


@lru_cache(MAX_CLIENTS)
def _shared_client(nodes: Any, options: tuple[tuple[str, Any], ...]) -> Client:
    """Return a shared client for these options, since fsspec makes a file system for each URL."""
    return client_for_bytes(nodes, dict(options), "fsspec")


fsspec.register_implementation("tiercluster", TierclusterFileSystem, clobber=True)
