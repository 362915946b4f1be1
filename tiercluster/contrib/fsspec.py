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
from tiercluster.values.serialization import DEFAULT, NO_METADATA

from .settings import Location, client_for_bytes

BLOCK_BYTES = 2**20
MAX_BLOCKS = 16  # in one request, to the cluster or the target
MAX_CLIENTS = 16  # kept for the next file system with the same options
RECENT_S = 2.0  # a file may change again within this time, and keep its time of modification
MAX_EPOCH_S = 1e11  # a greater time is in milliseconds

# Fields of `info`, in lower case and without punctuation.
_HASHES = frozenset(
    {"etag", "generation", "versionid", "md5hash", "contentmd5", "digest", "sha", "hex", "blobid"}
)
_TIMES = frozenset({"mtime", "lastmodified", "modified", "modify", "modificationtime", "updated"})
_VERSION = _HASHES | _TIMES | {"size", "created"}


class Version(NamedTuple):
    """Identifies one version of a remote file.

    Attributes:
        name: A hash of the file system, the path, and metadata such as the ETag.
        size: The file's size in bytes.
    """

    name: str
    size: int


def _forwarded(name: str) -> Callable[..., Any]:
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
        self.fs = fsspec.filesystem(target_protocol, **target_options or {}) if fs is None else fs
        self.sep = self.fs.sep
        self.root_marker = self.fs.root_marker
        settings = tuple(sorted((name, _frozen(value)) for name, value in options.items()))
        make = _client.__wrapped__ if isinstance(nodes, Client) else _client  # keep none alive
        self.client = make(_frozen(nodes), settings)
        self._target = self.fs.to_dict(include_password=False)
        # fsspec also calls these on the class, which has no target.
        self._strip_protocol = self._stripped
        self._parent = self.fs._parent

    def _stripped(self, path: Any) -> Any:
        if isinstance(path, list):
            return [self._stripped(item) for item in path]
        if isinstance(path, str):
            path = path.removeprefix("tiercluster::").removeprefix("tiercluster://")
        return self.fs._strip_protocol(path)

    def unstrip_protocol(self, name: str) -> str:
        return f"tiercluster::{self.fs.unstrip_protocol(self._stripped(name))}"

    @property
    def transaction(self) -> Any:
        return self.fs.transaction

    def open(self, path: Any, mode: str = "rb", *args: Any, **kwargs: Any) -> Any:
        if mode in ("r", "rb", "rt"):
            return super().open(path, mode, *args, **kwargs)
        return self.fs.open(self._stripped(path), mode, *args, **kwargs)

    def _open(self, path: str, mode: str = "rb", autocommit: bool = True, **kwargs: Any) -> Any:
        # An option of the target's own, such as ``version_id``, may ask for other bytes.
        is_plain = kwargs.keys() <= {"block_size", "cache_type", "cache_options", "size"}
        if not is_plain or (version := self.version(path)) is None:
            return self.fs.open(path, mode, **kwargs)
        return CachedFile(self, path, version, **kwargs | {"size": version.size})

    def cat_file(
        self, path: Any, start: int | None = None, end: int | None = None, **kwargs: Any
    ) -> bytes:
        path = self._stripped(path)
        if kwargs or (version := self.version(path)) is None:
            return self.fs.cat_file(path, start=start, end=end, **kwargs)
        start, end, _ = slice(start, end).indices(version.size)
        return self.read_range(path, version, start, end)

    def version(self, path: str) -> Version | None:
        """Ask the target file system for the current version of a file.

        Returns:
            None if a change might not show in the file's metadata. Such a file is not cached.
        """
        if isinstance(self.fs, AbstractArchiveFileSystem):  # times in an archive are arbitrary
            return None
        self.fs.invalidate_cache(path)
        self.fs.invalidate_cache(self._parent(path))  # FTP answers from the folder's listing
        info = self.fs.info(path)
        fields = {"".join(filter(str.isalnum, name)).lower(): info[name] for name in info}
        known = {name: fields[name] for name in _VERSION if fields.get(name) is not None}
        times = [at for name in _TIMES & known.keys() if (at := _seconds(known[name])) is not None]
        if any(at > time.time() - RECENT_S for at in times):  # nginx makes its ETag of that time
            return None
        shows_changes = _HASHES & known.keys() or times
        if not shows_changes or info.get("type") != "file" or "size" not in known:
            return None
        text = json.dumps([self._target, path, known, BLOCK_BYTES], sort_keys=True, default=repr)
        return Version(sha256(text.encode()).hexdigest(), known["size"])

    def read_range(self, path: str, version: Version, start: int, end: int) -> bytes:
        """Read the bytes from ``start`` up to ``end`` or the file's end, through the cache."""
        if start >= (end := min(end, version.size)):
            return b""
        numbers = range(start // BLOCK_BYTES, (end - 1) // BLOCK_BYTES + 1)
        blocks = list[bytes]()
        for at in range(0, len(numbers), MAX_BLOCKS):
            blocks += self._blocks(path, version, numbers[at : at + MAX_BLOCKS])
        blocks[-1] = blocks[-1][: end - numbers[-1] * BLOCK_BYTES]
        blocks[0] = blocks[0][start % BLOCK_BYTES :]
        return b"".join(blocks)

    def _blocks(self, path: str, version: Version, numbers: range) -> list[bytes]:
        api = api_of(self.client)
        run = runner_of(self.client)
        found = dict[str, Any]()
        keys = {number: f"fsspec/{version.name}/{number}" for number in numbers}
        run(api.or_recompute(api.get_many(keys.values(), found)))

        def is_missing(number: int) -> bool:
            block = found.get(keys[number])
            size = version.size - number * BLOCK_BYTES
            return not isinstance(block, bytes) or len(block) != min(size, BLOCK_BYTES)

        for gap in [list(group) for missing, group in groupby(numbers, is_missing) if missing]:
            for number, block in zip(gap, self._fetch(path, version, gap), strict=True):
                # A fill would keep a readable value that is not this block.
                store = api.put if keys[number] in found else api.fill
                found[keys[number]] = block
                storing = store(keys[number], block, DEFAULT, NO_METADATA)
                run(api.best_effort(storing, fallback=False))
        return [found[key] for key in keys.values()]

    def _fetch(self, path: str, version: Version, gap: Sequence[int]) -> list[bytes]:
        start = gap[0] * BLOCK_BYTES
        end = min((gap[-1] + 1) * BLOCK_BYTES, version.size)
        data = self.fs.cat_file(path, start=start, end=end)
        # The version is asked for again. Otherwise:
        # 1. We open the file, and somebody overwrites it.
        # 2. We fetch a new block, and store it under the old version.
        # 3. All who have opened the old file read a mix of both.
        if self.version(path) != version:
            raise OSError(errno.ESTALE, "the file changed while it was being read", path)
        if len(data) == version.size:  # a web server may ignore the range
            data = data[start:end]
        if len(data) != end - start:
            raise OSError(errno.EIO, f"asked for {end - start} bytes, and got {len(data)}", path)
        return [data[at : at + BLOCK_BYTES] for at in range(0, len(data), BLOCK_BYTES)]


for _name in (
    *("ls", "info", "exists", "lexists", "isdir", "isfile", "find", "glob", "walk", "du"),
    *("expand_path", "created", "modified", "ukey", "checksum", "sign", "invalidate_cache"),
    *("mkdir", "makedirs", "rmdir", "rm", "rm_file", "cp_file", "copy", "mv", "touch"),
    *("put", "put_file", "pipe", "pipe_file", "start_transaction", "end_transaction"),
):
    setattr(TierclusterFileSystem, _name, _forwarded(_name))


class CachedFile(AbstractBufferedFile):
    """A read-only file that reads one fixed version of a remote file through the block cache."""

    def __init__(
        self, fs: TierclusterFileSystem, path: str, version: Version, **options: Any
    ) -> None:
        self._version = version
        super().__init__(fs, path, "rb", **options)

    def _fetch_range(self, start: int, end: int) -> bytes:
        return self.fs.read_range(self.path, self._version, start, end)


def _seconds(moment: object) -> float | None:
    """Convert a file's timestamp to Unix seconds; None if its format is unknown."""
    if isinstance(moment, int | float):
        return moment if moment < MAX_EPOCH_S else moment / 1000
    if isinstance(moment, str):
        for parse in (_of_ftp, datetime.fromisoformat, parsedate_to_datetime):
            with suppress(ValueError):
                found = parse(moment)
                return found.replace(tzinfo=found.tzinfo or UTC).timestamp()
    return moment.timestamp() if isinstance(moment, datetime) else None


def _of_ftp(text: str) -> datetime:
    """Parse an FTP timestamp (RFC 3659, section 2.3)."""
    return datetime.strptime(text.partition(".")[0], "%Y%m%d%H%M%S").replace(tzinfo=UTC)


def _frozen(value: Any) -> Any:
    return tuple(value) if isinstance(value, list) else value


@lru_cache(MAX_CLIENTS)
def _client(nodes: Any, options: tuple[tuple[str, Any], ...]) -> Client:
    """Return a shared client for these options, since fsspec makes a file system for each URL."""
    return client_for_bytes(nodes, dict(options), "fsspec")


fsspec.register_implementation("tiercluster", TierclusterFileSystem, clobber=True)
