"""The interface between a client and the place where its entries are: a cluster, or a directory.

A `Connection` carries out the operations on keys (`operations.py`). What depends on how the
entries are laid out is a procedure of the `Store`: going through many keys, and moving the bytes of
large values. Such a procedure may yield operations that only its own connections know.

All keys and prefixes here are encoded, and all errors are `TierclusterError`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeVar

from tiercluster.errors import DeadlineExceeded, TierclusterError, Unavailable
from tiercluster.values.keys import Key, Space
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import Large, Metadata

from .operations import GetOp, Operation, Use
from .parts import Manifest
from .steps import Procedure

if TYPE_CHECKING:
    from concurrent.futures import Executor

    from tiercluster.store.local_directory import LocalDirectory

T = TypeVar("T")
ABSENT: Final = object()  # in place of the value of a key of which a near cache has no copy
Commit = Callable[[bytes], Procedure[int]]  # stores an envelope; returns its version, or 0


class ClientClosed(Unavailable):
    """A call has failed for a reason that says nothing about the store."""


class Overloaded(Unavailable):
    """The store cannot take this call now, but serves others. It begins no outage."""


class Stalled(DeadlineExceeded):
    """A transfer has waited a whole timeout without progress."""


class NotKept(Unavailable):
    """The store answers, but has not kept all of a large value."""


class PartGone(Unavailable):
    """A part is missing: its value was overwritten, deleted, evicted or lost."""


@dataclass(slots=True)
class Counts:
    """The counters of a connection; `Stats` describes them."""

    calls: int = 0
    hits: int = 0
    misses: int = 0
    retries: int = 0
    retries_denied: int = 0
    rerouted: int = 0
    stale_maps: int = 0
    late_answers: int = 0
    bad_answers: int = 0
    connections: int = 0
    map_version: int = 0

    def __add__(self, other: Counts) -> Counts:
        return Counts(*(getattr(self, f.name) + getattr(other, f.name) for f in fields(self)))


class Namespaces(NamedTuple):
    """The users' namespaces that have entries, and about how many entries are in further ones."""

    names: set[bytes]
    unnamed_entries: int


class Connection(Protocol):
    """Carries out operations for any number of threads."""

    def call(self, operation: Operation, timeout: float) -> None:
        """Fill in the operation's results, by its ``until`` and within ``timeout`` seconds."""

    def counts(self) -> Counts: ...

    def close(self) -> None:
        """Make further calls raise `ClientClosed`."""


class AsyncConnection(Protocol):
    """A `Connection` for event loops."""

    def call(self, operation: Operation, timeout: float) -> Awaitable[None]: ...

    def file_threads(self) -> Executor:
        """Return the threads in which to do `FileWork`."""

    def leave_loop(self) -> None:
        """Release what belongs to the running loop. A later call takes it anew."""

    def counts(self) -> Counts: ...

    def close(self) -> None: ...


class Cursor(Protocol):
    """A position in a scan. A key that exists for the whole scan is listed exactly once."""

    @property
    def is_done(self) -> bool: ...

    def page(self, most: int, *, to_delete: bool = False) -> Procedure[list[bytes]]:
        """Return about ``most`` further keys; perhaps none, though the scan is not done.
        ``to_delete``: include those that cannot be read now, but could come back."""

    def branch(self) -> Cursor:
        """Return a cursor that goes on from here, and leaves this one where it is."""


class Upload(Protocol):
    """A large value that is being written. Raises ValueTooLarge if the store is too small, and
    `NotKept` if it has not kept all of the value. After any error it is of no further use."""

    def expect(self, size_bytes: int) -> Procedure[None]:
        """Check that the store could hold this many bytes."""

    def send(self, buffers: Sequence[Buffer]) -> Procedure[None]:
        """Append to the value. All calls but the last must bring the same number of pieces, a
        power of two; a call without bytes only says that the writer is still there."""

    def finish(self, flags: int, commit: Commit) -> Procedure[int]:
        """Pass the manifest to ``commit``, and return its result. ``flags``: the encoding."""

    def abandon(self) -> Procedure[None]: ...


class Download(Protocol):
    """A large value that is being read. Raises `PartGone` if a part is missing."""

    manifest: Manifest

    def whole(self, is_writable: bool) -> Procedure[Buffer]:
        """Return the value in one buffer: as bytes, or one on which arrays can be built."""

    def open(self) -> Procedure[memoryview | None]:
        """Prepare for `read`, just after `Store.incomplete` has found all parts. If the reader
        keeps copies on its own disk, return the copy, which is then read instead."""
        yield from ()
        return None

    def keep(self) -> Procedure[None]:
        """Say that the reader is still there, so that an overwritten value stays readable."""

    def read(self, offset: int, into: memoryview) -> Procedure[None]:
        """Fill the buffer with whole pieces of the value, from this position on."""


class Store(Protocol):
    """Where a client's entries are. Creating one does no I/O. The methods that have a body suit a
    store that is all in one place. Clients with equal stores may share their connections."""

    directory: LocalDirectory | None  # if it is on this machine; no secret may be kept there

    @property
    def location(self) -> str:
        """Its addresses or its directory, for people."""

    def connect(self) -> Connection: ...

    def connect_async(self) -> AsyncConnection: ...

    def probe(self, space: Space) -> Procedure[Hashable]:
        """Raise unless all keys can be served. Return the `Operation.store_id` of the answers."""

    def ping(self, space: Space) -> Procedure[object]:
        """Raise unless some part of the store answers."""
        return self.probe(space)

    def failed_parts(self) -> Procedure[list[str]]:
        """Return the names of the parts that are down, and whose entries may be missing."""
        yield from ()
        return []

    def is_degraded(self, read: GetOp) -> bool:
        """Return whether a substitute has answered this read of one key, with its ``meta``."""
        return False

    def persists(self, cost_s: float, *, is_large: bool) -> bool:
        """Return whether such a value is persistent if neither its call nor its client says."""

    # --- many keys ------------------------------------------------------------------------------

    def scan(self, prefix: bytes) -> Cursor: ...

    def delete_prefix(
        self, prefix: bytes, on_deleted: Callable[[int], object] | None
    ) -> Procedure[None]:
        """Delete all keys with this prefix, or raise. It goes on for as long as it makes progress,
        and passes the number of keys to ``on_deleted`` in portions."""

    def in_time(self, until: float, delete: Procedure[T]) -> Procedure[T]:
        """Run a user's delete of many keys, whose timeout ends at ``until``. A store that does the
        work in the caller's process lets it take longer."""
        return delete

    def in_groups(
        self, keys: list[bytes], work: Callable[[list[bytes]], Procedure[None]]
    ) -> Procedure[None]:
        """Do the work for each group of keys that can fail by itself, and ignore its errors."""
        with suppress(TierclusterError):
            yield from work(keys)

    def namespaces(self) -> Procedure[Namespaces]: ...

    # --- large values ---------------------------------------------------------------------------

    def file_threshold(self, *, is_result: bool) -> float:
        """Return the size in bytes above which a value is quicker as a file than as an entry.
        ``is_result``: only a cached function reads it."""

    def store_large(self, key: bytes, value: Large, commit: Commit) -> Procedure[int]:
        """Do all of an `Upload`, for a value that is in memory."""

    def upload(self, key: bytes, metadata: Metadata) -> Upload: ...

    def download(self, read: Operation, key: bytes, manifest: Manifest) -> Download:
        """``read``: the operation that has found the manifest."""

    def incomplete(
        self, read: Operation, manifests: dict[bytes, Manifest], use: Use
    ) -> Procedure[set[bytes]]:
        """Return those of the keys whose values lack a part. No value is read. Of several values,
        only the first parts may be looked for."""


class NearFigures(NamedTuple):
    """See `Stats`."""

    hits: int = 0
    misses: int = 0
    entries: int = 0
    invalidations: int = 0
    resets: int = 0
    audited: int = 0
    stale: int = 0


class NearCache(Protocol):
    """Copies of values in the client's process, which their store keeps current."""

    def find(self, prefix: bytes, key: Key) -> Any: ...

    def find_encoded(self, encoded_key: bytes) -> Any: ...

    def new_read(self, keys: Sequence[bytes]) -> GetOp: ...

    def around(self, operation: Operation) -> AbstractContextManager[None]: ...

    def keep_opened(self, read: GetOp, indices: set[int]) -> None: ...

    def forget(self, keys: Sequence[bytes] | None) -> None: ...

    def figures(self) -> NearFigures: ...

    def disconnect(self) -> None: ...

    def close(self) -> None: ...
