"""Reads and writes a namespace's values, with generators that yield their requests to the store.

A value with metadata, such as tags, is stored in an *envelope*; its stored bytes are *sealed*. A
large value is stored as files, and the envelope under its key holds only their *manifest*. A
value that the client has compressed is in an envelope too.
"""

from __future__ import annotations

import functools
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from math import inf
from typing import Any, NamedTuple, Protocol, cast

from tiercluster.common.clock import monotonic
from tiercluster.common.units import Duration
from tiercluster.errors import (
    SerializationError,
    TierclusterError,
    Unavailable,
    protocol_error,
)
from tiercluster.operations import compression
from tiercluster.operations.compressor import compress_if_worthwhile
from tiercluster.operations.decompressor import decompress
from tiercluster.operations.interface import NotKept, PartGone
from tiercluster.operations.operations import (
    UNSTORED,
    Attachment,
    DeleteOp,
    Fetched,
    FoundIn,
    GetOp,
    Incr,
    IncrOp,
    Mode,
    OnceStoreOp,
    PeekOp,
    StoreOp,
    TouchOp,
    Use,
)
from tiercluster.operations.options import Options
from tiercluster.operations.parts import bytes_of, out_of_memory, read_manifest
from tiercluster.operations.steps import (
    Just,
    Procedure,
    intercepted,
    with_deadline,
    with_one_timeout,
)
from tiercluster.values.encodings import (
    COMPRESSED,
    ENVELOPE,
    IN_SECTIONS,
    INT,
    MANIFEST,
    PERSISTENT,
    RAW,
    cost_flags,
    needs_writable_buffer,
)
from tiercluster.values.envelopes import (
    NO_METADATA,
    Envelope,
    Large,
    Metadata,
    checked_persist,
    seal,
    with_cost,
)
from tiercluster.values.keys import Key, Space, is_internal
from tiercluster.values.numbers import integer
from tiercluster.values.pieces import joined, view_of
from tiercluster.values.result_keys import ResultKey
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import DEFAULT, TTL, Default, ValueCodec, seconds
from tiercluster.values.serializers import Serializer

from .error_policy import ErrorPolicy
from .failures import Swallowed, no_room_error
from .locks import LockRegistry
from .lookups import LookupCounts
from .results import Item
from .tags import Tags
from .witnesses import namespace_witness

Fetch = Callable[[GetOp], Procedure[dict[int, Metadata]]]

ADD_TRIES = 3  # attempts to add a key while others write and delete it
READ_TRIES = 4  # attempts to read a large value while others overwrite it
# A CAS uploads a value of up to this many pieces without checking its version first.
MAX_UNCHECKED_PIECES = 128
SAMPLE_BYTES = 4096  # of a value, to see whether it compresses well
NOT_PERSISTENT = "the value may not survive a crash"
OVERWRITTEN_TOO_OFTEN = "the value is being overwritten faster than it can be read: try again"
TIER_NAMES = {
    int(FoundIn.HOT): "hot",
    int(FoundIn.WARM): "warm",
    int(FoundIn.COLD): "cold",
    int(FoundIn.REMOTE): "replica",
}


class Description(NamedTuple):
    """Where a value was found, its serialized and stored sizes, and whether it is in files."""

    node: str
    tier: str
    size_bytes: int
    stored_bytes: int
    is_large: bool


class _KeyState(NamedTuple):
    """What a key holds, as seen by a caller that wants to add a value.

    Attributes:
        has_value: A read of the key would be a hit.
        dead_version: The version of an entry that is stored but reads as a miss, if there is one.
    """

    has_value: bool
    dead_version: int | None = None


class TraceCheck(Protocol):
    """Validates traces: the records of the inputs that a cached function read while it ran."""

    def drop_outdated(self, entries: dict[int, Envelope], keys: Sequence[bytes]) -> Procedure[None]:
        """Remove the results whose traces show that a run could now return something else.

        The check runs before a large result is downloaded. ``entries`` is indexed like ``keys``.
        """


class Api:
    """The cache calls for one namespace, as procedures: generators that yield their I/O.

    Attributes:
        options: The client's validated settings.
        space: Converts between users' keys and encoded keys, which begin with the namespace.
        values: Serializes and deserializes values.
        errors: Decides which errors the callers see.
        swallowed: Counts and logs the errors that callers do not see.
        locks: The locks that a background thread has to renew or release.
        lookups: Counts the hits and misses of the user's calls.
        store: The cluster or the local directory.
        unconfirmed: The failed invalidations that are being retried.
        circuit_breaker: Lets cached functions bypass the store during an outage.
        tags: Creates, checks and invalidates the tokens of tags.
    """

    _trace_check: TraceCheck | None = None

    def __init__(
        self,
        options: Options,
        space: Space,
        swallowed: Swallowed,
        locks: LockRegistry | None = None,
        lookups: LookupCounts | None = None,
    ) -> None:
        self.options = options
        self.space = space
        self.values = options.values
        self.store = options.store
        self.locks = LockRegistry() if locks is None else locks
        self.lookups = LookupCounts() if lookups is None else lookups

        self.swallowed = swallowed
        self.errors = ErrorPolicy(options, swallowed)
        self.unconfirmed = swallowed.unconfirmed
        self.circuit_breaker = swallowed.circuit_breaker
        self.tags = Tags(space, self.unconfirmed)

        # Most writes are of small values without metadata, so their flags are computed only once.
        self._plain_flags = self.add_storage_flags(0, NO_METADATA)
        # Up to this size, a value is neither compressed nor stored as a file.
        self._plain_bytes = self.store.file_bytes
        if self.store.wants_compression:
            self._plain_bytes = min(self._plain_bytes, compression.MIN_VALUE_BYTES - 1)

    @property
    def is_closed(self) -> bool:
        return self.unconfirmed.is_closed

    @property
    def _serves_function(self) -> bool:
        """Whether the values are the results of a cached function, which alone have traces."""
        return self._trace_check is not None

    def with_serializer(self, serializer: str | Serializer) -> Api:
        """Return a copy with another serializer."""
        return self.with_codec(self.values.with_serializer(serializer))

    def with_codec(self, values: ValueCodec) -> Api:
        """Return a copy with another codec, but the same entry size limit."""
        other = copy(self)
        other.values = values.with_limit(self.values.max_entry_bytes)
        return other

    def with_trace_check(self, check: TraceCheck) -> Api:
        """Return a copy whose reads miss if ``check`` rejects the inputs recorded with a value."""
        other = copy(self)
        other._trace_check = check
        return other

    def ttl_of(self, ttl: TTL | Default) -> float | None:
        """Return a TTL argument in seconds, applying the default. None means no expiry."""
        return self.options.default_ttl if ttl is DEFAULT else seconds(ttl)

    # --- persistence ----------------------------------------------------------------------------

    def persists(self, persist: bool | None, cost_s: float = 0.0, is_large: bool = False) -> bool:
        """Return whether a value must be stored so that it survives a crash.

        Args:
            persist: The caller's choice. None defers to the client's setting, and then to the
                store.
            cost_s: How long the value took to compute.
            is_large: Whether the value is stored as files.
        """
        choice = self.options.persist if persist is None else checked_persist(persist)
        if choice is not None:
            return choice
        return self.store.persists(cost_s, is_large=is_large)

    def add_storage_flags(self, flags: int, metadata: Metadata, is_large: bool = False) -> int:
        """Return ``flags`` plus the bits that tell the store how much the value matters.

        These bits encode how long the value took to compute, and whether it must survive a crash.
        """
        flags |= cost_flags(metadata.cost_s)
        if self.persists(metadata.persist, metadata.cost_s, is_large):
            flags |= PERSISTENT
        return flags

    def add_tag_tokens(
        self, tags: Iterable[Key], given: Metadata = NO_METADATA
    ) -> Procedure[Metadata | None]:
        """Return ``given`` plus the current token of each tag; None if tokens cannot be stored."""
        persist = self.persists(given.persist, given.cost_s)
        return self.tags.add_tokens(tags, given, persist=persist)

    def compress(
        self, data: bytes | Large, flags: int, metadata: Metadata = NO_METADATA
    ) -> Procedure[tuple[bytes | Large, int]]:
        """Compress a serialized value that may become an entry, if the store wants that.

        Any other value is returned as it is. The store compresses a file while it sends the file.
        """
        if isinstance(data, bytes) and len(data) <= self._plain_bytes:
            return data, flags

        value = data if isinstance(data, Large) else Large((data,), flags, may_be_entry=True)
        if not self.store.wants_compression or value.flags == COMPRESSED:
            return data, flags

        if not value.may_be_entry or self._will_be_file(value, metadata):
            return data, flags

        compressed = yield from compress_if_worthwhile(value, splits_floats=metadata.splits_floats)
        return (data, flags) if compressed is value else (compressed, ENVELOPE)

    def _will_be_file(self, value: Large, metadata: Metadata) -> bool:
        """Return whether an uncompressed value is likely to need a file even after compression."""
        size_bytes = value.size_bytes
        persists = self.persists(metadata.persist, metadata.cost_s)
        if size_bytes <= self.store.file_bytes:
            return False
        if not self.store.prefers_file(size_bytes, persists=persists, is_bulk=False):
            return False
        if not persists or size_bytes > self.store.inline_bytes:
            return True

        stored_bytes = compression.estimate_stored_bytes(
            value.buffers, splits_floats=metadata.splits_floats
        )
        return stored_bytes is None or stored_bytes > self.store.file_bytes

    def build_entry(
        self, data: bytes | Large, flags: int, metadata: Metadata, *, is_bulk: bool = False
    ) -> tuple[bytes | Large, int]:
        """Combine a serialized value with its metadata, and return the data and flags to store.

        The data is `Large` if the value should be stored as a file, and bytes if it should be
        stored inline. Call `compress` first, or use `prepare_entry`, which also handles tags.

        Args:
            data: The serialized value.
            flags: The encoding of the value.
            metadata: The metadata to store with the value.
            is_bulk: Whether other values are written in the same request.
        """
        # Anything above the store's threshold is a candidate for a file.
        if not isinstance(data, Large) and len(data) > self.store.file_bytes:
            data = Large((data,), flags, may_be_entry=True)
            flags = ENVELOPE

        if isinstance(data, Large) and self._should_store_inline(data, metadata, is_bulk=is_bulk):
            flags = data.flags
            data = joined(data.buffers)

        data, flags = seal(data, flags, metadata)
        return data, self.add_storage_flags(flags, metadata, is_large=isinstance(data, Large))

    def _should_store_inline(self, value: Large, metadata: Metadata, *, is_bulk: bool) -> bool:
        """Return whether a fairly large value is better stored as an ordinary entry than a file."""
        persists = self.persists(metadata.persist, metadata.cost_s)
        if not value.may_be_entry:  # The value cannot be stored inline, whatever the speed.
            return False

        # Files are persistent by default, and that must not depend on how well a value compresses.
        original_bytes = value.size_bytes
        if value.flags == COMPRESSED:
            original_bytes = compression.read_header(view_of(value.buffers[0])).size_bytes
        if original_bytes <= self.store.file_bytes:
            return True
        if not self.store.prefers_file(original_bytes, persists=persists, is_bulk=is_bulk):
            return True

        if self.store.wants_compression:
            # Only larger values get a copy on the client's machine, and only as files.
            is_small = original_bytes <= self.store.inline_bytes
            return is_small and persists and value.size_bytes <= self.store.file_bytes

        # A file would be quicker to write, but the store compresses entries more tightly.
        return _compresses_well(view_of(value.buffers[0]), value.flags)

    def prepare_entry(
        self, data: bytes | Large, flags: int, metadata: Metadata
    ) -> Procedure[tuple[bytes | Large, int]]:
        """Combine an encoded value with its metadata, and return the bytes and flags to store.

        If the value must survive a crash, this first makes the validity tokens of its tags durable
        too. Losing a token would invalidate the value.
        """
        data, flags = yield from self.compress(data, flags, metadata)
        data, flags = self.build_entry(data, flags, metadata)
        yield from self.persist_tokens(flags, metadata)
        return data, flags

    def persist_tokens(self, flags: int, metadata: Metadata) -> Procedure[None]:
        """Make the tokens of an entry's tags survive a crash, if the entry itself must.

        An entry is valid only while its tokens exist. Call this before writing the entry: when the
        tokens were fetched, it may not have been known yet that the entry would be persistent.
        """
        if not flags & PERSISTENT or not metadata.tokens or metadata.has_persistent_tokens:
            return

        upgrade = with_one_timeout(self.tags.persist(metadata.tokens))
        if metadata.is_optional:
            # It is better to cache a costly result until the next crash than not at all.
            upgrade = self.errors.best_effort(upgrade, fallback=None, consequence=NOT_PERSISTENT)
        yield from upgrade

    # --- reads ----------------------------------------------------------------------------------

    def fetch(self, operation: GetOp) -> Procedure[dict[int, Metadata]]:
        """Perform a read, treating values with an invalidated tag as absent.

        The values are left in ``operation``. Large values are downloaded in full.

        Returns:
            The metadata of the values that have any, by the index of their key.
        """
        operation.inline_bytes = self.store.inline_bytes
        unchecked: dict[int, bytes] = {}
        try:
            yield operation
        finally:
            # Values with metadata may be stale, so they must not stay in the results before they
            # are checked. This also holds after a failure, since callers use partial results.
            if ENVELOPE in operation.flags:
                unchecked = _remove_values_with_metadata(operation)

        if not unchecked:
            return {}
        return (yield from self._restore_valid_values(operation, unchecked))

    def valid_entries(self, read: GetOp, until: float) -> Procedure[dict[int, Envelope]]:
        """Return the entries of a completed read that no tag has invalidated, by key index.

        The claims of results that are being computed are left out. This neither checks whether a
        cached result's inputs have changed, nor downloads large values.
        """
        entries: dict[int, Envelope] = {}
        with_metadata: dict[int, bytes] = {}
        for index, data in enumerate(read.datas):
            if data is None:
                continue
            if read.flags[index] == ENVELOPE:
                with_metadata[index] = data
            else:
                entries[index] = Envelope(NO_METADATA, data, read.flags[index])

        # Only values with metadata can have tags.
        entries |= yield from self.tags.filter_valid(with_metadata, until)
        return entries

    def load(self, entry: Envelope, read: GetOp, index: int) -> Procedure[Just | None]:
        """Download and decode one of the entries that `valid_entries` has returned.

        Args:
            entry: The entry, whose tags are known to be valid.
            read: The read that has found the entry.
            index: The position of the entry's key in that read.

        Returns:
            The wrapped value, or None if its recorded inputs have changed or its files are gone.

        Raises:
            SerializationError: This client cannot decode the value.
        """
        stored_bytes = read.datas[index] or b""
        read.datas[index] = None  # The key is a miss unless the next step fills it in again.
        yield from self._load_values(read, {index: stored_bytes}, {index: entry}, READ_TRIES)

        data = read.datas[index]
        if data is None:
            return None
        return Just(self.values.decode(data, read.flags[index], read.keys[index]))

    def new_deadline(self) -> float:
        """Return the monotonic deadline for a call of several operations that starts now."""
        return monotonic() + self.options.timeout

    def first_read_deadline(self) -> float:
        """Return the monotonic time by which the first read of a cached call must end.

        With ``on_error="miss"``, a read that takes the whole timeout means that the cluster is not
        answering. The caller then computes at once, instead of losing more time on a lock.
        Otherwise there is no such limit: callers wait for each holder of a fixed lock in turn.
        """
        return self.new_deadline() if self.options.misses_on_error else inf

    def get(self, key: Key, default: Any) -> Procedure[Any]:
        """Return the value of a key, or ``default`` if it has none."""
        operation = GetOp((self.space.encode_key(key),))
        operation.inline_bytes = self.store.inline_bytes
        yield operation
        if operation.flags[0] == ENVELOPE:
            yield from self.unseal(operation)
        self.lookups.count(is_hit=operation.datas[0] is not None)
        return operation.value(self.values, default)

    def unseal(self, operation: GetOp) -> Procedure[object]:
        """Strip the metadata from the values in a completed read, and download the large ones.

        A value with an invalidated tag becomes a miss.
        """
        return self._restore_valid_values(operation, _remove_values_with_metadata(operation))

    def _restore_valid_values(
        self, read: GetOp, stored: Mapping[int, bytes], tries: int = READ_TRIES
    ) -> Procedure[dict[int, Metadata]]:
        """Check the tags of values that were removed from a read, and put the valid ones back.

        Args:
            read: The completed read.
            stored: The removed values with their metadata, by the index of their key.
            tries: How many more times a large value may be read if it keeps being overwritten.

        Returns:
            The metadata of the values that were put back, by index.
        """
        entries = yield from self.tags.filter_valid(stored, read.until)
        return (yield from self._load_values(read, stored, entries, tries))

    def _load_values(
        self, read: GetOp, stored: Mapping[int, bytes], entries: dict[int, Envelope], tries: int
    ) -> Procedure[dict[int, Metadata]]:
        """Put the values of ``entries`` into the results of ``read``, downloading the large ones.

        Args:
            read: The completed read that has found the entries.
            stored: The raw bytes of each entry, by the index of its key.
            entries: The parsed entries whose tags are valid, by the same index.
            tries: How many more times a large value may be read if it keeps being overwritten.

        Returns:
            The metadata of the values that were loaded, by index. The other keys remain misses.
        """
        if self._trace_check is not None:
            yield from self._trace_check.drop_outdated(entries, read.keys)

        metadata_by_index = {}
        large_indexes = []
        for index, (metadata, data, flags) in entries.items():
            if flags == MANIFEST:
                large_indexes.append(index)
            elif flags == COMPRESSED:
                yield from self._decompress(read, index, entries[index])
                metadata_by_index[index] = metadata
            else:
                read.put(index, self.values.with_trace(data, flags, metadata.trace), flags)
                metadata_by_index[index] = metadata

        for index in large_indexes:
            is_downloaded = yield from self._download(read, index, entries[index])
            if is_downloaded:
                metadata_by_index[index] = entries[index].metadata
            else:
                # The value's files are gone, perhaps because a new value has replaced it.
                retry = self._read_again(read, index, stored[index], tries - 1)
                metadata_by_index |= yield from retry
        return metadata_by_index

    def _decompress(self, read: GetOp, index: int, entry: Envelope) -> Procedure[None]:
        """Decompress the value of ``entry``, and put it in ``read`` at ``index``."""
        try:
            data, flags = yield from decompress(entry.data)
        except compression.Damaged:
            # Leave the error to the decoding of this value, so that it does not fail a whole batch.
            read.put(index, b"", COMPRESSED)
        else:
            read.put(index, self.values.with_trace(data, flags, entry.metadata.trace), flags)

    def _download(self, read: GetOp, index: int, entry: Envelope) -> Procedure[bool]:
        """Download the large value that ``entry`` describes, and put it in ``read`` at ``index``.

        Returns:
            False if one of the value's files no longer exists, and otherwise True.
        """
        try:
            manifest = read_manifest(entry.data)
        except SerializationError:
            # Leave the error to the decoding of this value, so that it does not fail a whole batch.
            read.put(index, entry.data, MANIFEST)
            return True

        key = read.keys[index]
        download = self.store.download(read, key, manifest, is_result=self._serves_function)
        # Some decoders save a copy by taking over the buffer, which must then be writable.
        is_writable = (
            needs_writable_buffer(manifest.flags, manifest.value_bytes) or self.values.signs
        )
        try:
            content = yield from download.whole(is_writable)
        except PartGone:
            return False
        except compression.Damaged:
            read.put(index, b"", COMPRESSED)  # As above, decoding reports this.
            return True
        except MemoryError:
            raise out_of_memory(manifest.value_bytes) from None

        data = self.values.with_trace(content, manifest.flags, entry.metadata.trace)
        read.put(index, data, manifest.flags)
        return True

    def _read_again(
        self, read: GetOp, index: int, old_entry: bytes, tries: int
    ) -> Procedure[dict[int, Metadata]]:
        """Read a key again after a file of its large value was found missing during the download.

        If the value was overwritten meanwhile, the new value is put into ``read`` at ``index``. If
        the key still holds ``old_entry``, the file is really lost, and the key remains a miss.

        Returns:
            The new value's metadata under ``index``, or an empty dict if there is none.

        Raises:
            Unavailable: The value was overwritten, and no ``tries`` are left.
        """
        reread = GetOp((read.keys[index],), meta=read.meta)
        reread.is_transfer = True  # The failed download may have used up the call's timeout.
        yield reread
        if reread.datas[0] == old_entry:
            return {}
        if tries == 0:
            raise Unavailable(OVERWRITTEN_TOO_OFTEN)

        unchecked = _remove_values_with_metadata(reread)
        metadata = yield from self._restore_valid_values(reread, unchecked, tries)
        read.take_over(index, reread)
        return {index: metadata[0]} if metadata else {}

    def read_entry(self, read: GetOp, use: Use = Use.NONE) -> Procedure[Envelope | None]:
        """Read the entry of one key, without downloading a large value.

        Args:
            read: A read of one key, created with ``meta=True``.
            use: Whether to keep a large value readable for a moment, and to count a hit.

        Returns:
            The entry, which for a large value only describes its files. None if the key is absent,
            a tag was invalidated, or a file is missing.

        Raises:
            Unavailable: The value was overwritten during each of READ_TRIES attempts.
        """
        for _ in range(READ_TRIES):
            yield read
            data = read.datas[0]
            if data is None:
                return None
            if read.flags[0] != ENVELOPE:  # A value without metadata has no tags or files to check.
                return Envelope(NO_METADATA, data, read.flags[0])

            valid_entries = yield from self.tags.filter_valid({0: data}, read.until)
            if not valid_entries:
                return None
            entry = valid_entries[0]
            if (yield from self._has_all_files(entry, read, use)):
                return entry

            # A file is missing. It is lost, unless the value has been overwritten since our read.
            peek = PeekOp(read.keys)
            yield peek
            result = read.found(0)
            if result is not None and result.version == peek.versions[0]:
                return None

        raise Unavailable(OVERWRITTEN_TOO_OFTEN)

    def _has_all_files(self, entry: Envelope, read: GetOp | PeekOp, use: Use) -> Procedure[bool]:
        """Return whether all files of a large value exist. For any other entry, return True."""
        if entry.flags != MANIFEST:
            return True

        try:
            manifests = {read.keys[0]: read_manifest(entry.data)}
            incomplete_keys = yield from self.store.incomplete(read, manifests, use)
        except SerializationError:
            return True  # A value that cannot be decoded still counts as present.
        return not incomplete_keys

    def gets(self, key: Key) -> Procedure[Item[Any] | None]:
        """Return a key's value together with its version, TTL and location, or None on a miss."""
        encoded_key = self.space.encode_key(key)
        read = GetOp((encoded_key,), meta=True)
        yield from self.fetch(read)

        result = read.found(0)
        self.lookups.count(is_hit=result is not None)
        if result is None:
            return None

        tier = _tier_name(result)
        return Item(
            value=self.values.decode(result.data, result.flags, encoded_key),
            version=result.version,
            ttl=result.ttl,
            tier=tier,
            node=result.node,
            degraded=self.store.is_degraded(read),
        )

    def describe(self, key: Key) -> Procedure[Description | None]:
        """Return a value's location and size without decoding or downloading it; None on a miss."""
        read = GetOp((self.space.encode_key(key),), meta=True)
        entry = yield from self.read_entry(read)
        result = read.found(0)
        if entry is None or result is None:
            return None

        tier = _tier_name(result)
        stored_bytes = len(entry.data)

        # If the entry's description of its value is corrupt, we report the entry's own size.
        with suppress(SerializationError):
            if entry.flags == MANIFEST:
                manifest = read_manifest(entry.data)
                return Description(
                    result.node, tier, manifest.value_bytes, manifest.size_bytes, is_large=True
                )
            if entry.flags == COMPRESSED:
                size_bytes = compression.read_header(entry.data).size_bytes
                return Description(result.node, tier, size_bytes, stored_bytes, is_large=False)
        return Description(result.node, tier, stored_bytes, stored_bytes, is_large=False)

    def get_many(self, keys: Iterable[Key], results: dict[Any, Any]) -> Procedure[dict[Any, Any]]:
        """Read several keys, add the values that exist to ``results``, and return that dict.

        If the call fails partway, ``results`` still receives the values that have arrived.
        """
        read = yield from self.read_many(keys, results)

        # Hot path: `all` is much faster than `count`, which compares each value with None.
        misses = 0 if all(read.datas) else read.datas.count(None)
        self.lookups.count_many(hits=len(read.datas) - misses, total=len(read.datas))
        return results

    def read_many(self, keys: Iterable[Key], results: dict[Any, Any]) -> Procedure[GetOp]:
        """Do the work of `get_many` without counting hits and misses, and return the request."""
        keys = tuple(keys)
        encoded_keys = self.space.encode_keys(keys)
        read = GetOp(encoded_keys)
        try:
            yield from self.fetch(read)
        finally:
            results.update(self.values.decode_many(keys, read.datas, read.flags, encoded_keys))
        return read

    def get_plain(self, keys: Sequence[bytes]) -> Procedure[dict[bytes, bytes | None]]:
        """Read several keys in bounded memory: each node sends one reply, and no file is fetched.

        Returns:
            None for each absent key, and the stored bytes of each ``bytes`` value or integer that
            has no metadata and fits the reply. The caller must read the other keys one by one.
        """
        if self.values.signs or self.unconfirmed.pending:
            return {}  # Only a full read checks signatures, and hides keys whose delete has failed.

        read = GetOp(self.space.encode_keys(keys))
        read.is_short = True
        yield read

        values = {}
        for key, encoded_key, data, flags in zip(
            keys, read.keys, read.datas, read.flags, strict=True
        ):
            if encoded_key not in read.left_out and (data is None or flags in (RAW, INT)):
                values[key] = data

        miss_count = list(values.values()).count(None)
        self.lookups.count_many(hits=len(values) - miss_count, total=len(values))
        return values

    def exists(self, key: Key) -> Procedure[bool]:
        return (yield from self.ttl(key)) is not None

    def ttl(self, key: Key) -> Procedure[float | None]:
        """Return the seconds until a key expires: infinite for never, None if it is absent.

        The value is not transferred. Its metadata is enough to tell whether it is still valid.
        """
        peek = PeekOp((self.space.encode_key(key),), with_heads=True)
        yield peek

        has_metadata = peek.flags[0] == ENVELOPE
        if has_metadata:
            peek = yield from with_deadline(peek.until, self._validate_peek(peek))

        if not peek.versions[0]:  # The version of an absent key is 0.
            return None
        ttl_s = peek.ttls[0]
        return inf if ttl_s is None else float(ttl_s)

    def _validate_peek(self, peek: PeekOp) -> Procedure[PeekOp]:
        """Turn a metadata-only read (peek) of one key into a miss if its value is not usable.

        That is so if one of its tags was invalidated, or a file of a large value is missing.

        Returns:
            The given peek, or a newer peek if the key was overwritten during the check.

        Raises:
            Unavailable: The value was overwritten during each of READ_TRIES attempts.
        """
        for _ in range(READ_TRIES):
            if peek.flags[0] != ENVELOPE:  # A value without metadata has no tags or files to check.
                return peek

            valid_entries = yield from self.tags.filter_valid({0: peek.heads[0]}, peek.until)
            if not valid_entries:
                peek.hide(0)
                return peek
            if (yield from self._has_all_files(valid_entries[0], peek, Use.NONE)):
                return peek

            # A file is missing. It is lost, unless the value has been overwritten since our peek.
            checked_version = peek.versions[0]
            peek = PeekOp(peek.keys, with_heads=True)
            yield peek
            if peek.versions[0] == checked_version:
                peek.hide(0)
                return peek

        raise Unavailable(OVERWRITTEN_TOO_OFTEN)

    # --- writes ---------------------------------------------------------------------------------

    def set(
        self,
        key: Key,
        value: Any,
        ttl: TTL | Default,
        tags: Iterable[Key] = (),
        cost: Duration | None = None,
        persist: bool | None = None,
    ) -> Procedure[bool]:
        """Store a value, and return whether it was stored. `Client.set` describes the arguments."""
        metadata = NO_METADATA if cost is None else with_cost(cost)
        if persist is not None:
            metadata = metadata._replace(persist=persist)

        if not tags:
            return self.put(key, value, ttl, metadata)
        # Tags need extra requests, which must fit into the same timeout as the write.
        return with_one_timeout(self._set_tagged(key, value, ttl, tags, metadata))

    def _set_tagged(
        self, key: Key, value: Any, ttl: TTL | Default, tags: Iterable[Key], metadata: Metadata
    ) -> Procedure[bool]:
        """Store a value with tags, and return whether it was stored."""
        encoded_key = self.space.encode_key(key)
        serialized = self.values.encode(value, encoded_key)
        entries = yield from self._build_entries_or_delete([key], [serialized], tags, metadata)
        if entries is None:
            return False

        data, flags = entries[0]
        return (yield from self._put_encoded(encoded_key, data, flags, ttl))

    def _build_entries_or_delete(
        self,
        keys: Sequence[Key],
        values: Iterable[tuple[bytes | Large, int]],
        tags: Iterable[Key],
        base_metadata: Metadata,
    ) -> Procedure[list[tuple[bytes | Large, int]] | None]:
        """Attach the same tags and metadata to serialized values that will overwrite ``keys``.

        If that fails, the keys are deleted, so that no old value survives the failed write. After
        an error, the deletes are only queued, and the error is raised.

        Returns:
            The data and flags to store for each value, or None if the cache has no room for the
            tags.
        """
        # Compress before the first request, with which the call's timeout begins.
        compressed_values = []
        for data, flags in values:
            compressed_values.append((yield from self.compress(data, flags, base_metadata)))

        try:
            metadata = yield from self.add_tag_tokens(tags, base_metadata)
            if metadata is not None:
                entries = [
                    self.build_entry(data, flags, metadata, is_bulk=len(keys) > 1)
                    for data, flags in compressed_values
                ]
                if any(flags & PERSISTENT for _, flags in entries):
                    yield from self.persist_tokens(PERSISTENT, metadata)
                return entries
        except TierclusterError as error:
            # The store is failing, so leave the deletes to the background thread.
            self.unconfirmed.add_pending(error, self.space.encode_keys(keys))
            raise

        # The cache has no room for the tags, so the new values cannot be stored.
        yield from self.delete_many(keys)
        return None

    def put(self, key: Key, value: Any, ttl: TTL | Default, metadata: Metadata) -> Procedure[bool]:
        """Serialize and store a value, and return whether it was stored."""
        encoded_key = self.space.encode_key(key)
        data, flags = self.values.encode(value, encoded_key)

        if metadata is NO_METADATA and type(data) is bytes and len(data) <= self._plain_bytes:
            # Hot path: a small value without metadata is stored as it is.
            flags |= self._plain_flags
        else:
            try:
                data, flags = yield from self.prepare_entry(data, flags, metadata)
            except TierclusterError as error:
                # The key's old value must not outlive the failed write, so queue its deletion.
                self.unconfirmed.add_pending(error, (encoded_key,))
                raise

        return (yield from self._put_encoded(encoded_key, data, flags, ttl))

    def _put_encoded(
        self, encoded_key: bytes, data: bytes | Large, flags: int, ttl: TTL | Default
    ) -> Procedure[bool]:
        """Store a serialized value, and return whether the store had room for it.

        If the write fails, the key's old value is queued for deletion, and the error is raised.
        """
        if isinstance(data, Large):
            return (yield from self.put_large(encoded_key, data, flags, self.ttl_of(ttl)))

        write = StoreOp(Mode.SET, (encoded_key,), (data,), bytes((flags,)), self.ttl_of(ttl))
        # Hot path: this repeats `Unconfirmed.write_or_invalidate`, to save a generator.
        try:
            yield write
        except TierclusterError as error:
            self.unconfirmed.add_pending(error, write.keys)
            raise
        return write.versions[0] != 0  # The new version is 0 if the value was not stored.

    def put_large(
        self, encoded_key: bytes, value: Large, flags: int, ttl_s: float | None
    ) -> Procedure[bool]:
        """Store a large value, and return whether the store has kept all of it.

        The bytes are uploaded as files first. Then a small entry that describes those files, the
        manifest, is written under the key. The key's old value does not survive a failure.

        Args:
            encoded_key: The key to write.
            value: The serialized value.
            flags: The flags for the manifest's entry, as returned by `build_entry`.
            ttl_s: The time to live, or None for no expiry.
        """
        store_manifest = functools.partial(self.put_entry, encoded_key, ttl_s, flags)
        try:
            try:
                version = yield from self.store.store_large(encoded_key, value, store_manifest)
            except NotKept as error:
                # The store is reachable but has no room, so we can delete the old value right now.
                self.swallowed.note(error, "the value was not stored")
                yield DeleteOp((encoded_key,))
                return False
        except TierclusterError as error:
            # The upload or the delete has failed, so leave the delete to the background thread.
            self.unconfirmed.add_pending(error, (encoded_key,))
            raise
        return bool(version)

    def put_entry(
        self, encoded_key: bytes, ttl_s: float | None, flags: int, data: bytes
    ) -> Procedure[int]:
        """Store an entry unconditionally, and return its version; 0 if no tier had room."""
        operation = StoreOp(Mode.SET, (encoded_key,), (data,), bytes((flags,)), ttl_s)
        yield operation
        return operation.versions[0]

    def set_many(
        self,
        items: Mapping[Any, Any],
        ttl: TTL | Default,
        tags: Iterable[Key] = (),
        persist: bool | None = None,
    ) -> Procedure[list[Any]]:
        """Store several values, and return the keys of those that could not be stored."""
        metadata = Metadata(persist=persist)
        if not tags or not items:
            return self._put_many(items, ttl, tags=(), metadata=metadata)
        # Tags need extra requests, which must fit into the same timeout as the write.
        return with_one_timeout(self._put_many(items, ttl, tags, metadata))

    def _put_many(
        self, items: Mapping[Any, Any], ttl: TTL | Default, tags: Iterable[Key], metadata: Metadata
    ) -> Procedure[list[Any]]:
        """Serialize and store several values, and return the keys that could not be stored."""
        keys = tuple(items)
        encoded_keys = self.space.encode_keys(keys)
        datas, flags = self.values.encode_many(items.values(), encoded_keys)

        # Take the general path if there are tags, or any value may need compression or a file.
        # The serializer marks a very large value with the flags ENVELOPE.
        if tags or ENVELOPE in flags or max(map(len, datas), default=0) > self._plain_bytes:
            if not tags:  # Tags need a request anyway.
                yield from self._measure_distance_for(encoded_keys, datas)
            values = zip(datas, flags, strict=True)
            entries = yield from self._build_entries_or_delete(keys, values, tags, metadata)
            if entries is None:
                return list(keys)
            stored = yield from self._put_small_and_large(encoded_keys, entries, self.ttl_of(ttl))
            return [key for key, is_stored in zip(keys, stored, strict=True) if not is_stored]

        # Hot path: small values without metadata are stored as they are, in one operation.
        if self.persists(metadata.persist):
            flags = bytes([value_flags | PERSISTENT for value_flags in flags])
        small_datas = cast(Sequence[bytes], datas)
        write = StoreOp(Mode.SET, encoded_keys, small_datas, flags, self.ttl_of(ttl))
        yield from self.unconfirmed.write_or_invalidate(write)

        if all(write.versions):  # The new version is 0 for each value that was not stored.
            return []
        return [key for key, version in zip(keys, write.versions, strict=True) if not version]

    def _measure_distance_for(
        self, encoded_keys: Sequence[bytes], datas: Sequence[bytes | Large]
    ) -> Procedure[None]:
        """Let a new client learn how far away its cluster is, before several values become files.

        Files are sent one after another, so a distant cluster gets entries instead, all at once.
        """
        file_bytes = self.store.file_bytes
        candidates = [data for data in datas if isinstance(data, bytes) and len(data) > file_bytes]
        is_local = self.store.directory is not None
        if is_local or len(candidates) < 2:
            return

        try:
            yield from self.store.ping(self.space)
        except TierclusterError as error:
            self.unconfirmed.add_pending(error, encoded_keys)  # No old value may outlive the call.
            raise

    def _put_small_and_large(
        self,
        encoded_keys: Sequence[bytes],
        entries: Sequence[tuple[bytes | Large, int]],
        ttl_s: float | None,
    ) -> Procedure[list[bool]]:
        """Store the small values of a batch in one operation, and then each large value in turn.

        Args:
            encoded_keys: The keys to write.
            entries: The data and flags for each key.
            ttl_s: The time to live, or None for no expiry.

        Returns:
            For each key, whether its value was stored.
        """
        all_flags = [flags for _, flags in entries]
        small: dict[int, bytes] = {}
        large: dict[int, Large] = {}
        for index, (data, _) in enumerate(entries):
            if isinstance(data, Large):
                large[index] = data
            else:
                small[index] = data

        small_keys = [encoded_keys[index] for index in small]
        small_flags = bytes([all_flags[index] for index in small])
        write = StoreOp(Mode.SET, small_keys, list(small.values()), small_flags, ttl_s)

        is_stored: dict[int, bool] = {}
        try:
            yield from self.unconfirmed.write_or_invalidate(write)
            for index, version in zip(small, write.versions, strict=True):
                is_stored[index] = version != 0
            for index, value in large.items():
                key = encoded_keys[index]
                is_stored[index] = yield from self.put_large(key, value, all_flags[index], ttl_s)
        except TierclusterError as error:
            # The large values that we did not get to must lose their old values, too.
            unwritten_keys = [encoded_keys[index] for index in large if index not in is_stored]
            self.unconfirmed.add_pending(error, unwritten_keys)
            raise
        return [is_stored[index] for index in range(len(encoded_keys))]

    def store_encoded_if(
        self,
        mode: Mode,
        encoded_key: bytes,
        data: bytes | Large,
        flags: int,
        ttl: TTL | Default,
        expected: int = 0,
    ) -> Procedure[int]:
        """Add, replace or compare-and-set a value that is already serialized.

        For a compare-and-set, ``expected`` is the version that the key must still have.

        Returns:
            The new version, or 0 if the condition of ``mode`` did not hold.
        """
        ttl_s = self.ttl_of(ttl)
        expected = integer("version", expected)

        if isinstance(data, Large):
            return self.store_large_if(mode, encoded_key, data, flags, ttl_s, expected)
        if mode is Mode.ADD:
            return self.add_entry(encoded_key, ttl_s, flags, data)
        return _store_entry_if(mode, encoded_key, data, flags=flags, ttl_s=ttl_s, expected=expected)

    def add(
        self,
        key: Key,
        value: Any,
        ttl: TTL | Default,
        tags: Iterable[Key] = (),
        persist: bool | None = None,
    ) -> Procedure[bool]:
        """Store a value only if the key has none, and return whether it was stored."""
        if not tags:
            return self.store_if(Mode.ADD, key, value, ttl, persist=persist)
        # Tags need extra requests, which must fit into the same timeout as the write.
        return with_one_timeout(self._add_tagged(key, value, ttl, tags, persist))

    def _add_tagged(
        self, key: Key, value: Any, ttl: TTL | Default, tags: Iterable[Key], persist: bool | None
    ) -> Procedure[bool]:
        encoded_key = self.space.encode_key(key)
        data, flags = yield from self.encode_with_tags(encoded_key, value, tags, persist)
        version = yield from self.store_encoded_if(Mode.ADD, encoded_key, data, flags, ttl)
        return bool(version)

    def encode_with_tags(
        self, encoded_key: bytes, value: Any, tags: Iterable[Key], persist: bool | None = None
    ) -> Procedure[tuple[bytes | Large, int]]:
        """Serialize a value and attach its tags, and return the data and flags to store.

        Raises:
            Unavailable: The cache has no room for the tags.
        """
        data, flags = self.values.encode(value, encoded_key)
        metadata = yield from self.add_tag_tokens(tags, Metadata(persist=persist))
        if metadata is None:
            raise no_room_error()
        return (yield from self.prepare_entry(data, flags, metadata))

    def add_entry(
        self,
        encoded_key: bytes,
        ttl_s: float | None,
        flags: int,
        data: bytes,
        attachment: Attachment | None = None,
    ) -> Procedure[int]:
        """Store an entry unless the key has a readable value, within one timeout.

        An entry that reads as a miss, because of an invalidated tag or a lost file, is replaced.
        Otherwise `get` would miss and `add` would fail until that entry expires.

        Returns:
            The new version, or 0 if the key already has a value.
        """
        add = self._add_or_replace_dead_entry(encoded_key, ttl_s, flags, data, attachment)
        return with_one_timeout(add)

    def _add_or_replace_dead_entry(
        self,
        encoded_key: bytes,
        ttl_s: float | None,
        flags: int,
        data: bytes,
        attachment: Attachment | None,
    ) -> Procedure[int]:
        """Store an entry if the key is absent, or has a dead entry: one that reads as a miss.

        Returns:
            The new version, or 0 if the key has a readable value.
        """

        def write(mode: Mode, expected: int = 0) -> Procedure[int]:
            return _store_entry_if(
                mode,
                encoded_key,
                data,
                flags=flags,
                ttl_s=ttl_s,
                expected=expected,
                attachment=attachment,
            )

        version = yield from write(Mode.ADD)
        if version:
            return version

        # The store refuses an ADD even if the entry is dead, since only clients check tags and
        # files. Other writers may change the key between our check and our write, so we retry.
        for _ in range(ADD_TRIES):
            existing = yield from self._inspect_key(encoded_key)
            if existing.has_value:
                return 0

            if existing.dead_version is None:
                version = yield from write(Mode.ADD)
            else:
                version = yield from write(Mode.CAS, expected=existing.dead_version)
            if version:
                return version
        return 0

    def _inspect_key(self, encoded_key: bytes) -> Procedure[_KeyState]:
        """Find out whether a key is absent, has a value, or has an entry that reads as a miss."""
        # Only an entry with metadata can have invalidated tags or missing files. So first look at
        # the flags, which is cheaper than reading the entry.
        peek = PeekOp((encoded_key,))
        yield peek
        if peek.flags[0] != ENVELOPE:
            return _KeyState(has_value=peek.versions[0] != 0)

        read = GetOp((encoded_key,), meta=True)
        valid_entry = yield from self.read_entry(read)
        if valid_entry is not None:
            return _KeyState(has_value=True)

        dead_entry = read.found(0)
        if dead_entry is None:
            return _KeyState(has_value=False)  # It has expired or was deleted since the peek.
        return _KeyState(has_value=False, dead_version=dead_entry.version)

    def store_large_if(
        self,
        mode: Mode,
        encoded_key: bytes,
        value: Large,
        flags: int,
        ttl_s: float | None,
        expected: int = 0,
        attachment: Attachment | None = None,
        *,
        may_sync_later: bool = False,
    ) -> Procedure[int]:
        """Add, replace or compare-and-set a large value. Return its version, or 0 if refused.

        The value's files are uploaded first, and then the manifest that describes them is written
        under the key if the condition holds. An ADD also replaces an entry that reads as a miss.
        `StoreOp` describes ``may_sync_later``.
        """
        dead_version = None  # the version of an entry that reads as a miss, for an ADD to replace

        # Read the key first, to avoid an upload that is sure to be refused. A compare-and-set is
        # seldom refused, so that pays only if its upload is long.
        is_quick_cas = mode is Mode.CAS and value.size_bytes <= bytes_of(MAX_UNCHECKED_PIECES)
        if not is_quick_cas:
            read = GetOp((encoded_key,), meta=True)
            read.is_transfer = True
            readable_entry = yield from self.read_entry(read)
            stored_entry = read.found(0)

            if mode is Mode.CAS and stored_entry is not None and stored_entry.version != expected:
                return 0
            if mode is Mode.ADD and stored_entry is not None:
                if readable_entry is not None:
                    return 0
                dead_version = stored_entry.version

        write = functools.partial(
            _store_entry_if,
            flags=flags,
            ttl_s=ttl_s,
            attachment=attachment,
            may_sync_later=may_sync_later,
        )

        def store_manifest(manifest: bytes) -> Procedure[int]:
            if dead_version is not None:
                version = yield from write(Mode.CAS, encoded_key, manifest, expected=dead_version)
                if version:
                    return version
            return (yield from write(mode, encoded_key, manifest, expected=expected))

        storing = self.store.store_large(
            encoded_key, value, store_manifest, is_result=self._serves_function
        )
        return (yield from storing)

    def store_if(
        self,
        mode: Mode,
        key: Key,
        value: Any,
        ttl: TTL | Default,
        expected: int = 0,
        persist: bool | None = None,
    ) -> Procedure[bool]:
        """Add, replace or compare-and-set a value, and return whether the condition held.

        For a compare-and-set, ``expected`` is the version that the key must still have.

        Raises:
            Unavailable: The condition held, but the value could not be stored.
        """
        encoded_key = self.space.encode_key(key)
        data, flags = self.values.encode(value, encoded_key)
        data, flags = yield from self.prepare_entry(data, flags, Metadata(persist=persist))

        version = yield from self.store_encoded_if(mode, encoded_key, data, flags, ttl, expected)
        return bool(version)

    def delete(self, key: Key, version: int | None) -> Procedure[bool]:
        operation = DeleteOp((self.space.encode_key(key),), _checked_version(version))
        yield from self._delete_directly(operation)
        return operation.found[0]

    def delete_many(self, keys: Iterable[Key]) -> Procedure[int]:
        """Delete several keys, and return how many distinct keys had an entry."""
        encoded_keys = self.space.encode_keys(tuple(keys))
        distinct_keys = tuple(dict.fromkeys(encoded_keys))
        operation = DeleteOp(distinct_keys)
        yield from self._delete_directly(operation)
        return sum(operation.found)

    def _delete_directly(self, delete: DeleteOp) -> Procedure[None]:
        """Delete keys. If one is a cached function's, also stop a run that has no claim on it."""
        yield from self.remove_copies(delete.keys)
        if any(map(ResultKey.parse, delete.keys)):
            try:
                yield from self.delete_witness()
            except TierclusterError as error:
                self.unconfirmed.add_pending(error, [namespace_witness(self.space)])
                self.unconfirmed.add_pending(error, delete.keys, delete.version)
                raise
        yield from self.unconfirmed.write_or_invalidate(delete)

    def remove_copies(self, encoded_keys: Sequence[bytes]) -> Procedure[None]:
        """Remove this machine's copies of large values that are about to be deleted."""
        if self.store.copy_remover is not None:
            yield from self.store.copy_remover.remove_by_keys(encoded_keys)

    def removing_copies[T](self, procedure: Procedure[T]) -> Procedure[T]:
        """Run a procedure, and call `remove_copies` for all keys that it deletes by name."""

        def remove_and_delete(delete: DeleteOp) -> Procedure[None]:
            yield from self.remove_copies(delete.keys)
            yield delete

        return intercepted(procedure, DeleteOp, remove_and_delete)

    def delete_witness(self) -> Procedure[None]:
        """Keep the runs that have no claim, because of a fault, from storing their results.

        Call this before deleting results otherwise than through their function; see `witnesses`.
        """
        if self.circuit_breaker.witnesses.is_enabled and not is_internal(self.space.prefix):
            yield DeleteOp((namespace_witness(self.space),))

    def touch(self, key: Key, ttl: TTL | Default) -> Procedure[bool]:
        operation = TouchOp((self.space.encode_key(key),), self.ttl_of(ttl))
        yield from self.unconfirmed.write_or_invalidate(operation)
        return operation.found[0]

    def incr(
        self,
        key: Key,
        delta: int,
        initial: int | None,
        ttl: TTL | Default,
        persist: bool | None = None,
    ) -> Procedure[int]:
        """Atomically add ``delta`` to a counter, and return its new value.

        A missing counter starts at ``initial``.

        Raises:
            KeyError: The counter is missing, and ``initial`` is None.
            SerializationError: The key's value cannot be incremented.
        """
        arguments = Incr(
            key=self.space.encode_key(key),
            delta=integer("delta", delta),
            initial=None if initial is None else integer("initial", initial),
            ttl=self.ttl_of(ttl),
            persist=self.persists(persist),
        )
        operation = IncrOp(arguments)
        yield operation

        counter = operation.counter
        assert counter is not None
        if not counter.found and initial is None:
            raise KeyError(key)
        if not counter.integer:
            raise SerializationError(
                f"cannot increment {key!r}: its value is not an integer, was stored with tags, or "
                "would overflow"
            )
        return counter.value

    # --- built from the others ------------------------------------------------------------------

    def lookup(self, encoded_key: bytes, fetch: Fetch | None = None) -> Procedure[Just | None]:
        """Read and decode one value.

        Args:
            encoded_key: The key to read.
            fetch: Performs the read, in place of `Api.fetch`.

        Returns:
            The value, wrapped because it may itself be None; None on a miss.
        """
        operation = GetOp((encoded_key,))
        yield from (fetch or self.fetch)(operation)

        data = operation.datas[0]
        if data is None:
            return None
        return Just(self.values.decode(data, operation.flags[0], encoded_key))

    def cached(self, encoded_key: bytes, fetch: Fetch | None = None) -> Procedure[Just | None]:
        """Look up a value that the caller can recompute, and return None on a miss.

        An undecodable value also gives None. So does a cluster failure, unless ``on_error`` is
        "raise".
        """
        return self.errors.or_recompute(self.lookup(encoded_key, fetch))


def _compresses_well(data: Buffer, flags: int) -> bool:
    """Return whether a sample from the middle of a serialized value compresses to under half."""
    if flags in IN_SECTIONS:
        return False  # Arrays are better left uncompressed, so that they can be mapped.

    middle = len(data) // 2
    sample = data[middle : middle + SAMPLE_BYTES]
    compressed = zlib.compress(sample, level=1)
    return 2 * len(compressed) < SAMPLE_BYTES


def _store_entry_if(
    mode: Mode,
    encoded_key: bytes,
    data: bytes,
    *,
    flags: int,
    ttl_s: float | None,
    expected: int = 0,
    attachment: Attachment | None = None,
    may_sync_later: bool = False,
) -> Procedure[int]:
    """Send one add, replace or compare-and-set. Return the new version, or 0 if it was refused.

    ``expected`` is the version for a compare-and-set. ``attachment`` is a second entry, which is
    stored only if this one is.

    Raises:
        Unavailable: The condition held, but the store had no room for the entry.
    """
    write = OnceStoreOp(mode, (encoded_key,), (data,), bytes((flags,)), ttl_s, expected)
    write.may_sync_later = may_sync_later
    if attachment is not None:
        write.attachments = (attachment,)
        # Only the results of cached functions have attachments, and the store may decline those.
        write.is_fill = True
    yield write

    version = write.versions[0]
    if version == UNSTORED:
        raise no_room_error()
    return version


def _tier_name(result: Fetched) -> str:
    """Return the name of the tier in which a value was found, as users see it."""
    if result.found_in not in TIER_NAMES:
        raise protocol_error(f"the node's reply names an unknown tier: {result.found_in}")
    return TIER_NAMES[result.found_in]


def _checked_version(version: int | None) -> int | None:
    return None if version is None else integer("version", version)


def _remove_values_with_metadata(read: GetOp) -> dict[int, bytes]:
    """Remove the values that carry metadata from a read, and return them by key index.

    They count as misses until the caller has checked their tags and put them back.
    """
    removed: dict[int, bytes] = {}
    for index, data in enumerate(read.datas):
        if data is not None and read.flags[index] == ENVELOPE:
            removed[index] = data
            read.datas[index] = None
    return removed
