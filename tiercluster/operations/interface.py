"""The interface between a client and its store, which is a cluster or a local directory.

A `Connection` carries out the operations on keys (`operations.py`). Work that depends on how the
entries are laid out is a procedure of the `Store`: scanning many keys, and moving the bytes of
large values. Such a procedure may yield operations that only the store's own connections know.

All keys and prefixes here are encoded, and all errors are `TierclusterError`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import AbstractContextManager, closing, suppress
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, runtime_checkable

from tiercluster.errors import DeadlineExceeded, TierclusterError, Unavailable
from tiercluster.values.envelopes import Large, Metadata
from tiercluster.values.keys import Space
from tiercluster.values.pieces import Piece
from tiercluster.values.sections import Buffer

from .operations import GetOp, Operation, Use
from .parts import Manifest
from .steps import Procedure

if TYPE_CHECKING:
    from concurrent.futures import Executor

    from tiercluster.operations.local_directory import LocalDirectory

Commit = Callable[[bytes], Procedure[int]]  # stores an envelope; returns its version, or 0


class ClientClosed(Unavailable):
    """The client was closed. This failure says nothing about the health of the store."""


class Overloaded(Unavailable):
    """The store cannot take this call now, but serves others, so no circuit breaker opens."""


class Stalled(DeadlineExceeded):
    """A transfer has waited a whole timeout without progress."""


class NotKept(Unavailable):
    """A large value was not stored although the store is reachable, as when its disks are full."""


class PartGone(Unavailable):
    """A part of a large value is missing: it was overwritten, deleted, evicted or lost."""


@dataclass(slots=True)
class Counts:
    """A connection's numbers of calls, retries and so on; `Stats` describes each field."""

    calls: int = 0
    retries: int = 0
    retries_denied: int = 0
    rerouted: int = 0
    stale_maps: int = 0
    late_answers: int = 0
    bad_answers: int = 0
    connections: int = 0
    map_version: int = 0

    def __add__(self, other: Counts) -> Counts:
        sums = {
            field.name: getattr(self, field.name) + getattr(other, field.name)
            for field in fields(self)
        }
        return Counts(**sums)


class Namespaces(NamedTuple):
    """The names of the non-empty namespaces, and an estimate of the entries in unlisted ones."""

    names: set[bytes]
    unnamed_entries: int


class Connection(Protocol):
    """Carries out operations for any number of threads."""

    def call(self, operation: Operation, timeout: float) -> None:
        """Carry out an operation, and record its results in it.

        The call takes at most ``timeout`` seconds, and ends by the deadline ``operation.until``.
        """

    def counts(self) -> Counts: ...

    def close(self) -> None:
        """Make further calls raise `ClientClosed`."""


class AsyncConnection(Protocol):
    """A `Connection` for event loops."""

    def call(self, operation: Operation, timeout: float) -> Awaitable[None]: ...

    def file_threads(self) -> Executor:
        """Return the threads in which to do `FileWork`."""

    def counts(self) -> Counts: ...

    def close(self) -> None: ...


class Cursor(Protocol):
    """A position in a scan. A key that exists for the whole scan is listed exactly once."""

    @property
    def is_done(self) -> bool: ...

    def skip(self, stem: bytes) -> None:
        """Let later pages leave out the keys with this stem (`stems.py`)."""

    def include_every_copy(self) -> None:
        """Let later pages also list the keys that their owner has evicted, but a replica has."""

    def listable_version(self) -> Procedure[int | None]:
        """Return a number if no entry that scans leave out can ever come back, or else None.

        A scan with `include_every_copy` is complete if this returns the same number before and
        after it.
        """

    def page(self, most: int) -> Procedure[list[bytes]]:
        """Return the next keys. A page may be empty although the scan is not done.

        Args:
            most: The approximate limit on the number of keys.
        """


class Upload(Protocol):
    """A large value that is being written.

    Its methods raise ValueTooLarge if the store is too small, and `NotKept` if the store has not
    kept all of the value. After any error the upload is unusable.
    """

    def expect(self, size_bytes: int) -> Procedure[None]:
        """Check that the store could hold this many bytes."""

    def send(self, buffers: Sequence[Piece]) -> Procedure[None]:
        """Append bytes to the value.

        All calls but the last must bring the same number of 1 MiB pieces, a power of two. A call
        without bytes is only a keep-alive.
        """

    def finish(self, flags: int, commit: Commit) -> Procedure[int]:
        """Complete the upload, and return the version that ``commit`` returns.

        Args:
            flags: The encoding of the value.
            commit: Stores the value's manifest under its key.
        """

    def abandon(self) -> Procedure[None]: ...


class Download(Protocol):
    """A reader of one large value. It raises `PartGone` if one of the value's files is missing.

    It decompresses a compressed value, so its offsets go up to `Manifest.value_bytes`.
    """

    manifest: Manifest

    def whole(self, is_writable: bool) -> Procedure[Buffer]:
        """Return the value in one buffer, on which arrays can be built if ``is_writable``."""

    def open(self) -> Procedure[memoryview | None]:
        """Prepare for `read`. Call this just after checking that all of the value's files exist.

        Returns:
            The copy to read instead, if the client keeps one on this machine; otherwise None.
        """
        yield from ()
        return None

    def keep(self) -> Procedure[None]:
        """Send a keep-alive, so that the value stays readable even if it is overwritten."""

    def read(self, offset: int, into: memoryview) -> Procedure[None]:
        """Fill the buffer with the value's bytes from ``offset`` on.

        The range must begin at a multiple of 1 MiB, and end at one or at the end of the value.
        """


class CopyRemover(Protocol):
    """Removes the copies of large values that this machine keeps. No method raises."""

    def remove_by_keys(self, encoded_keys: Sequence[bytes]) -> Procedure[None]: ...

    def remove_selected(self, selector: bytes) -> Procedure[None]: ...

    def remove_unused_if_due(self) -> Procedure[None]: ...

    def close(self) -> None: ...


@runtime_checkable
class Store(Protocol):
    """The backend that holds a client's entries: a cluster, or a local directory.

    Creating a store does no I/O. The default methods suit a store that is not distributed. Clients
    with equal stores may share their connections.

    Attributes:
        directory: The store's directory, if it is on this machine. No secret may be kept there.
        file_bytes: Values up to this size are never stored as files.
        inline_bytes: The `GetOp.inline_bytes` for reads that will download any large value.
        wants_compression: Values should be compressed before they are handed to the store.
        copy_remover: None if this client keeps no copies of the store's values.
    """

    directory: LocalDirectory | None
    file_bytes: int
    inline_bytes: int = 0
    wants_compression: bool = False
    copy_remover: CopyRemover | None = None

    @property
    def location(self) -> str:
        """The store's addresses or its directory, for display."""

    def arguments(self) -> dict[str, Any]:
        """Return the arguments of `Client` by which a pickled copy finds the store."""
        return {"nodes": self}

    def identity_for_keys(self) -> object:
        """Return the value that identifies this store when a client is hashed into a cache key."""

    # --- connections ----------------------------------------------------------------------------

    def connect(self) -> Connection: ...

    def connect_async(self) -> AsyncConnection: ...

    def connect_in_background(self) -> AbstractContextManager[Connection]:
        """Open a connection for one of the client's background threads."""
        return closing(self.connect())

    def remember_members(self) -> None:
        """Save the node addresses that the connections know now, for `connect_in_background`.

        The client may be garbage-collected before its background thread connects.
        """
        return

    def close_idle(self) -> None:
        """Close the connections and files that were kept for later transfers of large values."""
        return

    # --- health and durability ------------------------------------------------------------------

    def probe(self, space: Space) -> Procedure[Hashable]:
        """Check that the whole store works, and return its identity; raise if any of it fails.

        The identity changes when the store is replaced by a new one. After a success, no connection
        fails early because of the past outage.
        """

    def ping(self, space: Space) -> Procedure[object]:
        """Raise unless some part of the store answers."""
        return self.probe(space)

    def failed_components(self) -> Procedure[list[str]]:
        """Return the names of the components that are down, whose entries may be missing."""
        yield from ()
        return []

    def components_hiding_entries(self) -> Procedure[list[str]]:
        """Return the names of the failed components, if they may hold all copies of some entry."""
        yield from ()
        return []

    def has_changed_between(self, earlier: Operation, later: Operation) -> bool:
        """Return whether a node or tier may have failed between the answers to two requests."""
        return False

    def is_degraded(self, read: GetOp) -> bool:
        """Return whether a fallback node or tier answered this read of one key with metadata."""
        return False

    def persists(self, cost_s: float, *, is_large: bool) -> bool:
        """Return whether a value survives a crash by default, without a ``persist`` option.

        Args:
            cost_s: How long the value took to compute.
            is_large: Whether the value is stored as files.
        """

    # --- many keys ------------------------------------------------------------------------------

    def scan(self, prefix: bytes) -> Cursor: ...

    def delete_selected(
        self, selector: bytes, on_deleted: Callable[[int], object] | None
    ) -> Procedure[None]:
        """Delete the selected keys, readable or not, continuing for as long as there is progress.

        ``on_deleted``, if given, is called with the number of keys in each deleted batch.
        """

    def check_listable(self) -> Procedure[None]:
        """Raise Unavailable if scans may be leaving out entries that can come back."""
        yield from ()

    def apply_deadline[T](self, until: float, delete: Procedure[T]) -> Procedure[T]:
        """Apply the caller's deadline ``until`` to a delete of many keys.

        A store that does the work in the caller's process ignores the deadline.
        """
        return delete

    def run_per_node(
        self, keys: list[bytes], work: Callable[[list[bytes]], Procedure[None]]
    ) -> Procedure[None]:
        """Run ``work`` separately for the keys of each node, ignoring errors of the store.

        One failed node then does not keep the other keys from being handled. A store that is not
        distributed has a single group.
        """
        with suppress(TierclusterError):
            yield from work(keys)

    def namespaces(self) -> Procedure[Namespaces]: ...

    # --- large values ---------------------------------------------------------------------------

    def prefers_file(self, size_bytes: int, *, persists: bool, is_bulk: bool) -> bool:
        """Return whether a value above ``file_bytes`` is quicker to store as a file than inline.

        Args:
            size_bytes: The size of the encoded value.
            persists: Whether the entry would have to survive a crash.
            is_bulk: Whether the entry would be written together with others.
        """

    def store_large(
        self, key: bytes, value: Large, commit: Commit, *, is_result: bool = False
    ) -> Procedure[int]:
        """Write a large value from memory to files, and return its version; 0 if not stored.

        ``commit`` is called last, to store the description of those files under the key.
        ``is_result`` says that a cached function is writing, so this machine may keep a copy.
        """

    def upload(self, key: bytes, metadata: Metadata) -> Upload: ...

    def download(
        self, read: Operation, key: bytes, manifest: Manifest, *, is_result: bool = False
    ) -> Download:
        """Return a reader for the large value whose manifest was found by ``read``.

        ``is_result`` says that a cached function is reading, so this machine may keep a copy.
        """

    def incomplete(
        self, read: Operation, manifests: dict[bytes, Manifest], use: Use
    ) -> Procedure[set[bytes]]:
        """Return the keys of the large values that have a missing file, without reading any value.

        If there are several values, a store may check only the first file of each.

        Args:
            read: The operation that has found the values.
            manifests: The description of each value's files, by key.
            use: Whether to keep the files readable for a moment, and to count a hit.
        """
