"""The calls on keys and tags, as procedures that yield operations and build the result."""

from __future__ import annotations

import functools
import logging
import os
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from math import inf
from typing import Any, NamedTuple, Protocol, TypeVar, cast

from tiercluster.common.clock import monotonic
from tiercluster.common.messages import MAX_TITLE_CHARS, MAX_WARNING_CHARS, abridged
from tiercluster.common.threads import fork_lock
from tiercluster.common.units import Duration
from tiercluster.errors import (
    NEVER_A_MISS,
    ProtocolError,
    SerializationError,
    TierclusterError,
    Unavailable,
    public_name,
)
from tiercluster.operations.interface import NotKept, PartGone
from tiercluster.operations.operations import (
    UNSTORED,
    Attachment,
    DeleteOp,
    Fetched,
    FillOp,
    GetOp,
    Incr,
    IncrOp,
    Mode,
    OnceStoreOp,
    PeekOp,
    Place,
    StoreOp,
    TouchOp,
    Use,
)
from tiercluster.operations.options import Options
from tiercluster.operations.parts import bytes_of, out_of_memory, read_manifest
from tiercluster.operations.steps import (
    Just,
    Procedure,
    with_deadline,
    with_one_timeout,
)
from tiercluster.values.keys import Key, Space, fallback_tag_id
from tiercluster.values.numbers import integer
from tiercluster.values.pieces import joined, view_of
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import (
    DEFAULT,
    ENVELOPE,
    IN_SECTIONS,
    MANIFEST,
    NO_METADATA,
    PERSISTENT,
    RAW,
    TOKEN_BYTES,
    TTL,
    Default,
    Envelope,
    Large,
    Metadata,
    Serializer,
    Tokens,
    ValueCodec,
    checked_persist,
    cost_flags,
    needs_writable_buffer,
    seal,
    seconds,
    tag_ids,
    unseal,
    with_cost,
)

from .circuit_breaker import OUTAGE_ERRORS, CircuitBreaker
from .locks import LockRegistry
from .results import Item
from .unconfirmed import Unconfirmed

T = TypeVar("T")
Fetch = Callable[[GetOp], Procedure[dict[int, Metadata]]]

QUIET_S = 10.0  # a burst of errors ends after this long without one
TAG_TRIES = 4  # attempts to read or create tag tokens while others invalidate them
ADD_TRIES = 3  # attempts to add a key while others write and delete it
READ_TRIES = 4  # attempts to read a large value while others overwrite it
# A CAS uploads a value of up to this many pieces without checking its version first.
UNCHECKED_PIECES = 4
SAMPLE_BYTES = 4096  # of a value, to see whether it compresses well
NOT_CACHED = "the value was returned but not cached"
NOT_PERSISTENT = "the value may not survive a crash"
NO_ROOM = "no tier could store the value: they are full, failing or too small"
OUTRUN = "the value is being overwritten faster than it can be read"
PLACES = {
    int(Place.HOT): "hot",
    int(Place.WARM): "warm",
    int(Place.COLD): "cold",
    int(Place.REMOTE): "replica",
}

_log = logging.getLogger("tiercluster")


class Description(NamedTuple):
    """Where a value was found, its serialized size, and whether it is stored as files (parts)."""

    node: str
    tier: str
    size_bytes: int
    is_large: bool


class TraceCheck(Protocol):
    """Validates traces: the records of the inputs that a cached function read while it ran."""

    def accepts(self, encoded_key: bytes, data: bytes) -> Procedure[bool]:
        """Return whether the inputs from which a cached result was computed are unchanged.

        ``data`` is the result's trace: the stored list of those inputs. The check runs before a
        large result is downloaded, and False turns the read into a miss.
        """

    def is_lasting(self, data: bytes) -> bool:
        """Return whether a result's inputs, just found unchanged, need no check at later hits.

        ``data`` is the result's trace: the stored list of what its function has read.
        """


class Api:
    """The cache calls for one namespace, as procedures: generators that yield their I/O.

    Attributes:
        options: The client's validated settings.
        space: Converts between users' keys and encoded keys, which begin with the namespace.
        values: Serializes and deserializes values.
        swallowed: Counts and logs the errors that callers do not see.
        holds: The locks that a background thread has to renew or release.
        store: The cluster or the local directory.
        unconfirmed: The failed invalidations that are being retried.
        gate: The circuit breaker of cached functions.
        tags: Creates, checks and invalidates the tokens of tags.
    """

    _trace_check: TraceCheck | None = None
    # Gets the seconds that a large value took to download, and those that it took to compute.
    on_download: Callable[[float, float], None] | None = None

    def __init__(
        self,
        options: Options,
        space: Space,
        swallowed: Swallowed,
        holds: LockRegistry | None = None,
    ) -> None:
        self.options = options
        self.space = space
        self.values = options.values
        self.swallowed = swallowed
        self.locks = LockRegistry() if holds is None else holds
        self.store = options.store
        self.unconfirmed = swallowed.unconfirmed
        self.circuit_breaker = swallowed.circuit_breaker
        self.tags = Tags(space, self.unconfirmed)
        self._plain_flags = self.add_storage_flags(
            0, NO_METADATA
        )  # precomputed for plain small values

    @property
    def is_closed(self) -> bool:
        return self.unconfirmed.is_closed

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
        chosen = self.options.persist if persist is None else checked_persist(persist)
        return self.store.persists(cost_s, is_large=is_large) if chosen is None else chosen

    def add_storage_flags(self, flags: int, metadata: Metadata, is_large: bool = False) -> int:
        """Return ``flags`` plus the bits that tell the store how much the value matters.

        These bits encode how long the value took to compute, and whether it must survive a crash.
        """
        flags |= cost_flags(metadata.cost_s)
        persists = self.persists(metadata.persist, metadata.cost_s, is_large)
        return flags | PERSISTENT if persists else flags

    def add_tag_tokens(
        self, tags: Iterable[Key], given: Metadata = NO_METADATA
    ) -> Procedure[Metadata | None]:
        """Return ``given`` plus the current token of each tag; None if none can be stored.

        A token is a random value that invalidating its tag removes. An entry is valid only while
        the tokens stored with it are current.
        """
        return self.tags.add_tokens(tags, given, self.persists(given.persist, given.cost_s))

    def build_entry(
        self, data: bytes | Large, flags: int, metadata: Metadata, *, is_bulk: bool = False
    ) -> tuple[bytes | Large, int]:
        """Combine an encoded value with its metadata, and return the bytes and flags to store.

        The value becomes `Large` if it is better stored as a file. ``is_bulk`` says that other
        values are written with it. For a value with tags, use `prepare` instead.
        """
        if not isinstance(data, Large) and len(data) > self.store.file_bytes:
            data = Large((data,), flags, may_be_entry=True)
            flags = ENVELOPE
        if isinstance(data, Large) and self._is_better_entry(data, metadata, is_bulk):
            flags = data.flags
            data = joined(data.buffers)
        data, flags = seal(data, flags, metadata)
        return data, self.add_storage_flags(flags, metadata, isinstance(data, Large))

    def _is_better_entry(self, value: Large, metadata: Metadata, is_bulk: bool) -> bool:
        persists = self.persists(metadata.persist, metadata.cost_s)
        return value.may_be_entry and (
            value.size_bytes <= self.store.file_bytes
            or not self.store.prefers_file(value.size_bytes, persists=persists, is_bulk=is_bulk)
            or _compresses_well(view_of(value.buffers[0]), value.flags)
        )

    def prepare_entry(
        self, data: bytes | Large, flags: int, metadata: Metadata
    ) -> Procedure[tuple[bytes | Large, int]]:
        """Combine an encoded value with its metadata, and return the bytes and flags to store.

        If the value must survive a crash, this first makes the validity tokens of its tags durable
        too. Losing a token would invalidate the value.
        """
        data, flags = self.build_entry(data, flags, metadata)
        yield from self.persist_tokens(flags, metadata)
        return data, flags

    def persist_tokens(self, flags: int, metadata: Metadata) -> Procedure[None]:
        """Make the validity tokens of an entry's tags survive a crash, if the entry must.

        Call this before writing the entry. When the tokens were fetched, the entry's persistence
        may not have been known yet.
        """
        if flags & PERSISTENT and metadata.tokens and not metadata.has_persistent_tokens:
            upgrade = with_one_timeout(self.tags.persist(metadata.tokens))
            if metadata.is_optional:  # a costly result is better cached until a crash than never
                upgrade = self.best_effort(upgrade, None, NOT_PERSISTENT)
            yield from upgrade

    # --- reads ----------------------------------------------------------------------------------

    def fetch(self, operation: GetOp) -> Procedure[dict[int, Metadata]]:
        """Perform a read, treating values with an invalidated tag as absent.

        The values are left in ``operation``. Large values are downloaded in full.

        Returns:
            The metadata of the values that have any, by the index of their key.
        """
        sealed: dict[int, bytes] = {}
        operation.inline_bytes = self.store.inline_bytes
        try:
            yield operation
        finally:  # even if the read was only partly answered
            if ENVELOPE in operation.flags:
                sealed = _take_sealed(operation)
        return (yield from self._restore(operation, sealed)) if sealed else {}

    def valid_entries(self, read: GetOp, until: float) -> Procedure[dict[int, Envelope]]:
        """Return the entries of a completed read that no tag has invalidated, by key index.

        Placeholders for results that are being computed are left out. This neither checks whether a
        cached result's inputs have changed, nor downloads large values.
        """
        datas = {at: data for at, data in enumerate(read.datas) if data is not None}
        sealed = {at: data for at, data in datas.items() if read.flags[at] == ENVELOPE}
        plain = {
            at: Envelope(NO_METADATA, datas[at], read.flags[at]) for at in datas.keys() - sealed
        }
        return plain | (yield from self.tags.filter_valid(sealed, until))

    def load(self, entry: Envelope, read: GetOp, index: int) -> Procedure[Just | None]:
        """Download and decode an entry whose tags were found valid, the ``index``-th of ``read``.

        Returns:
            The wrapped value, or None if its recorded inputs have changed or its files are gone.

        Raises:
            SerializationError: This client cannot decode the value.
        """
        sealed = read.datas[index] or b""
        read.datas[index] = None
        yield from self._put_back(read, {index: sealed}, {index: entry}, READ_TRIES)
        if (data := read.datas[index]) is None:
            return None
        return Just(self.values.decode(data, read.flags[index], read.keys[index]))

    def new_deadline(self) -> float:
        """Return the monotonic deadline for a call of several operations that starts now."""
        return monotonic() + self.options.timeout

    def get(self, key: Key, default: Any) -> Procedure[Any]:
        operation = GetOp((self.space.encode_key(key),))
        operation.inline_bytes = self.store.inline_bytes
        yield operation
        if operation.flags[0] == ENVELOPE:
            yield from self.unseal(operation)
        return operation.value(self.values, default)

    def unseal(self, operation: GetOp) -> Procedure[object]:
        """Strip the metadata from the values in a completed read, and download the large ones.

        A value with an invalidated tag becomes a miss.
        """
        return self._restore(operation, _take_sealed(operation))

    def _restore(
        self, read: GetOp, sealed: Mapping[int, bytes], tries: int = READ_TRIES
    ) -> Procedure[dict[int, Metadata]]:
        """Put the still valid values of ``sealed`` into ``read``, and return their metadata.

        ``sealed`` has, by key index, the stored values with metadata that were taken out of
        ``read`` until their tags could be checked.
        """
        valid = yield from self.tags.filter_valid(sealed, read.until)
        return (yield from self._put_back(read, sealed, valid, tries))

    def _put_back(
        self, read: GetOp, sealed: Mapping[int, bytes], valid: dict[int, Envelope], tries: int
    ) -> Procedure[dict[int, Metadata]]:
        """Store the ``valid`` entries' values in ``read``, and return their metadata by index.

        A cached function's result stays a miss if the inputs recorded with it have changed. Large
        values are downloaded.
        """
        lasting = set[bytes]()  # the items of a batch mostly have the same trace
        if (check := self._trace_check) is not None:
            for index, entry in list(valid.items()):
                if not (trace := entry.metadata.trace) or trace in lasting:
                    continue
                if not (yield from check.accepts(read.keys[index], trace)):
                    del valid[index]
                elif check.is_lasting(trace):
                    lasting.add(trace)
        metadata = {
            index: envelope.metadata
            for index, envelope in valid.items()
            if envelope.flags != MANIFEST
        }
        for index in metadata:
            _, data, flags = valid[index]
            read.put(index, self.values.with_trace(data, flags, metadata[index].trace), flags)
        for index in [index for index in valid if index not in metadata]:
            if (yield from self._download(read, index, valid[index])):
                metadata[index] = valid[index].metadata
            else:
                metadata |= yield from self._read_again(read, index, sealed[index], tries - 1)
        return metadata

    def _download(self, read: GetOp, index: int, entry: Envelope) -> Procedure[bool]:
        """Download the large value that ``entry`` describes into ``read``, at ``index``.

        Return False if one of the value's parts no longer exists.
        """
        try:
            manifest = read_manifest(entry.data)
        except SerializationError:  # decoding raises it again, for this value only
            read.put(index, entry.data, MANIFEST)
            return True
        began = monotonic()
        suits_disk_cache = not manifest.is_inlined(self.store.inline_bytes)
        download = self.store.download(read, read.keys[index], manifest)
        is_writable = (
            needs_writable_buffer(manifest.flags, manifest.size_bytes) or self.values.signs
        )
        try:
            whole = yield from download.whole(is_writable)
        except PartGone:
            return False
        except MemoryError:
            raise out_of_memory(manifest.size_bytes) from None
        if self.on_download is not None and suits_disk_cache:
            self.on_download(monotonic() - began, entry.metadata.cost_s)
        data = self.values.with_trace(whole, manifest.flags, entry.metadata.trace)
        read.put(index, data, manifest.flags)
        return True

    def _read_again(
        self, read: GetOp, index: int, sealed: bytes, tries: int
    ) -> Procedure[dict[int, Metadata]]:
        """Read a key again, because a part of its large value was missing.

        The result is a miss if the key still holds the same entry, ``sealed``. Otherwise the value
        was overwritten during the download, and the new value is put into ``read``.
        """
        again = GetOp((read.keys[index],), read.meta)
        again.is_transfer = True
        yield again
        if again.datas[0] == sealed:
            return {}
        if not tries:
            raise Unavailable(OUTRUN)
        metadata = yield from self._restore(again, _take_sealed(again), tries)
        read.take_over(index, again)
        return {index: metadata[0]} if metadata else {}

    def read_entry(self, read: GetOp, use: Use = Use.NONE) -> Procedure[Envelope | None]:
        """Read the entry of one key, without downloading a large value.

        Args:
            read: A read of one key, created with ``meta=True``.
            use: Whether to keep a large value readable for a moment, and to count a hit.

        Returns:
            The entry, which for a large value holds only the manifest. None if the key is absent, a
            tag was invalidated, or a part is missing.

        Raises:
            Unavailable: The value was overwritten during each of READ_TRIES attempts.
        """
        for _ in range(READ_TRIES):
            yield read
            data = read.datas[0]
            flags = read.flags[0]
            if data is None or flags != ENVELOPE:
                return None if data is None else Envelope(NO_METADATA, data, flags)
            entry = (yield from self.tags.filter_valid({0: data}, read.until)).get(0)
            if entry is None or (yield from self._has_parts(entry, read, use)):
                return entry
            peek = PeekOp(read.keys)  # as in `_read_again`
            yield peek
            if (found := read.found(0)) and found.version == peek.versions[0]:
                return None
        raise Unavailable(OUTRUN)

    def _has_parts(self, entry: Envelope, read: GetOp | PeekOp, use: Use) -> Procedure[bool]:
        """Return False only if the entry describes a large value with a missing part."""
        if entry.flags != MANIFEST:
            return True
        try:
            manifests = {read.keys[0]: read_manifest(entry.data)}
            return not (yield from self.store.incomplete(read, manifests, use))
        except SerializationError:  # an undecodable value still counts as present
            return True

    def gets(self, key: Key) -> Procedure[Item[Any] | None]:
        encoded_key = self.space.encode_key(key)
        operation = GetOp((encoded_key,), meta=True)
        yield from self.fetch(operation)
        found = operation.found(0)
        if found is None:
            return None
        place = _place_of(found)
        value = self.values.decode(found.data, found.flags, encoded_key)
        is_degraded = self.store.is_degraded(operation)
        return Item(value, found.version, found.ttl, place, found.node, is_degraded)

    def describe(self, key: Key) -> Procedure[Description | None]:
        """Return a value's location and size, or None, without decoding or downloading it."""
        read = GetOp((self.space.encode_key(key),), meta=True)
        entry = yield from self.read_entry(read)
        if entry is None or (found := read.found(0)) is None:
            return None
        described = functools.partial(Description, found.node, _place_of(found))
        if entry.flags == MANIFEST:
            with suppress(SerializationError):  # then it is an entry that cannot be decoded
                return described(read_manifest(entry.data).size_bytes, is_large=True)
        return described(len(entry.data), is_large=False)

    def get_many(self, keys: Iterable[Key], partial: dict[Any, Any]) -> Procedure[dict[Any, Any]]:
        """Read keys into ``partial`` and return it. If the call fails, it has the hits so far."""
        asked = tuple(keys)
        encoded_keys = self.space.encode_keys(asked)
        operation = GetOp(encoded_keys)
        try:
            yield from self.fetch(operation)
        finally:
            partial.update(
                self.values.decode_many(asked, operation.datas, operation.flags, encoded_keys)
            )
        return partial

    def exists(self, key: Key) -> Procedure[bool]:
        return (yield from self.ttl(key)) is not None

    def ttl(self, key: Key) -> Procedure[float | None]:
        """Return the seconds until a key expires: infinite for never, None if it is absent.

        No value is read: the metadata in front of it tells whether the entry is still valid.
        """
        peek = PeekOp((self.space.encode_key(key),), with_heads=True)
        yield peek
        if peek.flags[0] == ENVELOPE:
            peek = yield from with_deadline(peek.until, self._validated(peek))
        if not peek.versions[0]:
            return None
        return inf if peek.ttls[0] is None else float(peek.ttls[0])

    def _validated(self, peek: PeekOp) -> Procedure[PeekOp]:
        """Turn a metadata-only read of one key into a miss if the value is no longer usable.

        That is so if one of its tags was invalidated, or a part of a large value is missing.

        Returns:
            The given peek, or a newer peek if the key was overwritten during the check.
        """
        for _ in range(READ_TRIES):
            if peek.flags[0] != ENVELOPE:
                return peek
            entry = (yield from self.tags.filter_valid({0: peek.heads[0]}, peek.until)).get(0)
            if entry is None:
                break
            if (yield from self._has_parts(entry, peek, Use.NONE)):
                return peek
            version = peek.versions[0]
            yield (peek := PeekOp(peek.keys, with_heads=True))  # as in `_read_again`
            if peek.versions[0] == version:
                break
        else:
            raise Unavailable(OUTRUN)
        peek.hide(0)
        return peek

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
        metadata = NO_METADATA if cost is None else with_cost(cost)
        if persist is not None:
            metadata = metadata._replace(persist=persist)
        if not tags:
            return self.put(key, value, ttl, metadata)
        return with_one_timeout(self._set_tagged(key, value, ttl, tags, metadata))

    def _set_tagged(
        self, key: Key, value: Any, ttl: TTL | Default, tags: Iterable[Key], metadata: Metadata
    ) -> Procedure[bool]:
        encoded_key = self.space.encode_key(key)
        encoded = self.values.encode(value, encoded_key)
        entries = yield from self._entries_to_overwrite((key,), (encoded,), tags, metadata)
        if entries is None:
            return False
        return (yield from self._put_encoded(encoded_key, *entries[0], ttl))

    def _entries_to_overwrite(
        self,
        keys: Sequence[Key],
        values: Iterable[tuple[bytes | Large, int]],
        tags: Iterable[Key],
        given: Metadata,
    ) -> Procedure[list[tuple[bytes | Large, int]] | None]:
        """Add the same tags to several encoded values, and return the bytes and flags of each.

        If the tags' tokens cannot be stored, delete the keys and return None, so that no stale
        value survives the failed write.
        """
        try:
            if (metadata := (yield from self.add_tag_tokens(tags, given))) is not None:
                entries = [
                    self.build_entry(*value, metadata, is_bulk=len(keys) > 1) for value in values
                ]
                yield from self.persist_tokens(
                    max(flags & PERSISTENT for _, flags in entries), metadata
                )
                return entries
        except TierclusterError as error:
            self.unconfirmed.add_pending(error, self.space.encode_keys(keys))
            raise
        yield from self.delete_many(keys)
        return None

    def put(self, key: Key, value: Any, ttl: TTL | Default, metadata: Metadata) -> Procedure[bool]:
        """Serialize and store a value, and return whether it was stored."""
        encoded_key = self.space.encode_key(key)
        data, flags = self.values.encode(value, encoded_key)
        if metadata is NO_METADATA and type(data) is bytes and len(data) <= self.store.file_bytes:
            flags |= self._plain_flags
        else:
            try:
                data, flags = yield from self.prepare_entry(data, flags, metadata)
            except TierclusterError as error:
                self.unconfirmed.add_pending(error, (encoded_key,))
                raise
        return (yield from self._put_encoded(encoded_key, data, flags, ttl))

    def _put_encoded(
        self, encoded_key: bytes, data: bytes | Large, flags: int, ttl: TTL | Default
    ) -> Procedure[bool]:
        if isinstance(data, Large):
            return (yield from self.put_large(encoded_key, data, flags, self.ttl_of(ttl)))
        operation = StoreOp(Mode.SET, (encoded_key,), (data,), bytes((flags,)), self.ttl_of(ttl))
        try:  # `Unconfirmed.invalidating`, inlined to save a generator
            yield operation
        except TierclusterError as error:
            self.unconfirmed.add_pending(error, operation.keys)
            raise
        return operation.versions[0] != 0

    def put_large(
        self, encoded_key: bytes, value: Large, flags: int, ttl_s: float | None
    ) -> Procedure[bool]:
        """Store a large value, and return whether the store has kept all of it.

        The bytes are uploaded as files first. Then a small entry that describes those files, the
        manifest, is written under the key.

        Args:
            encoded_key: The key to write.
            value: The serialized value.
            flags: The flags for the manifest's entry, as returned by `entry`.
            ttl_s: The time to live, or None for no expiry.
        """
        commit = functools.partial(self.put_entry, encoded_key, ttl_s, flags)
        try:
            try:
                return bool((yield from self.store.store_large(encoded_key, value, commit)))
            except NotKept as error:  # delete the old value, as a node does when it cannot store
                self.swallowed.note(error, "the value was not stored")
                yield DeleteOp((encoded_key,))
                return False
        except TierclusterError as error:
            self.unconfirmed.add_pending(error, (encoded_key,))
            raise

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
        metadata = Metadata(persist=persist)
        if not tags or not items:
            return self._put_many(items, ttl, (), metadata)
        return with_one_timeout(self._put_many(items, ttl, tags, metadata))

    def _put_many(
        self, items: Mapping[Any, Any], ttl: TTL | Default, tags: Iterable[Key], metadata: Metadata
    ) -> Procedure[list[Any]]:
        keys = tuple(items)
        encoded_keys = self.space.encode_keys(keys)
        datas, flags = self.values.encode_many(items.values(), encoded_keys)
        if tags or ENVELOPE in flags or max(map(len, datas), default=0) > self.store.file_bytes:
            values = zip(datas, flags, strict=True)
            entries = yield from self._entries_to_overwrite(keys, values, tags, metadata)
            if entries is None:
                return list(keys)
            datas = [data for data, _ in entries]
            flags = bytes([kind for _, kind in entries])
            ttl_s = self.ttl_of(ttl)
            stored = yield from self._set_mixed(encoded_keys, datas, flags, ttl_s)
            return [key for key, is_stored in zip(keys, stored, strict=True) if not is_stored]
        if self.persists(metadata.persist):
            flags = bytes([kind | PERSISTENT for kind in flags])
        small = cast(Sequence[bytes], datas)
        operation = StoreOp(Mode.SET, encoded_keys, small, flags, self.ttl_of(ttl))
        yield from self.unconfirmed.write_or_invalidate(operation)
        if all(operation.versions):
            return []
        return [key for key, version in zip(keys, operation.versions, strict=True) if not version]

    def _set_mixed(
        self,
        encoded_keys: Sequence[bytes],
        datas: Sequence[bytes | Large],
        flags: bytes,
        ttl_s: float | None,
    ) -> Procedure[list[bool]]:
        """Store the small values together, then the large ones in turn; return which are stored."""
        large = {at: data for at, data in enumerate(datas) if isinstance(data, Large)}
        small = {at: data for at, data in enumerate(datas) if not isinstance(data, Large)}
        keys = [encoded_keys[at] for at in small]
        kinds = bytes([flags[at] for at in small])
        write = StoreOp(Mode.SET, keys, [*small.values()], kinds, ttl_s)
        stored: dict[int, bool] = {}
        try:
            yield from self.unconfirmed.write_or_invalidate(write)
            stored.update(zip(small, map(bool, write.versions), strict=True))
            for at, value in large.items():
                stored[at] = yield from self.put_large(encoded_keys[at], value, flags[at], ttl_s)
        except TierclusterError as error:
            self.unconfirmed.add_pending(
                error, [encoded_keys[at] for at in large if at not in stored]
            )
            raise
        return [stored[at] for at in range(len(encoded_keys))]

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

        Return the new version, or 0 if the condition of ``mode`` did not hold.
        """
        ttl_s = self.ttl_of(ttl)
        expected = integer("version", expected)
        if isinstance(data, Large):
            return self.store_large_if(mode, encoded_key, data, flags, ttl_s, expected)
        if mode is Mode.ADD:
            return self.add_entry(encoded_key, ttl_s, flags, data)
        return _store_if(mode, encoded_key, ttl_s, expected, flags, data)

    def add(
        self,
        key: Key,
        value: Any,
        ttl: TTL | Default,
        tags: Iterable[Key] = (),
        persist: bool | None = None,
    ) -> Procedure[bool]:
        if not tags:
            return self.store_if(Mode.ADD, key, value, ttl, persist=persist)
        return with_one_timeout(self._add_tagged(key, value, ttl, tags, persist))

    def _add_tagged(
        self, key: Key, value: Any, ttl: TTL | Default, tags: Iterable[Key], persist: bool | None
    ) -> Procedure[bool]:
        encoded_key = self.space.encode_key(key)
        data, flags = yield from self.encode_with_tags(encoded_key, value, tags, persist)
        return bool((yield from self.store_encoded_if(Mode.ADD, encoded_key, data, flags, ttl)))

    def encode_with_tags(
        self, encoded_key: bytes, value: Any, tags: Iterable[Key], persist: bool | None = None
    ) -> Procedure[tuple[bytes | Large, int]]:
        """Serialize a value with its tags' tokens, and return the bytes and flags to store.

        Raises:
            Unavailable: The tokens cannot be stored.
        """
        data, flags = self.values.encode(value, encoded_key)
        if (metadata := (yield from self.add_tag_tokens(tags, Metadata(persist=persist)))) is None:
            raise Unavailable(NO_ROOM)
        return (yield from self.prepare_entry(data, flags, metadata))

    def add_entry(
        self,
        encoded_key: bytes,
        ttl_s: float | None,
        flags: int,
        data: bytes,
        attachment: Attachment | None = None,
    ) -> Procedure[int]:
        """Store an entry unless the key has a readable value. Return the new version, or 0.

        The key's owner cannot tell that a tag was invalidated, or a part lost, so it refuses a
        plain ADD. Such a dead entry is replaced by a compare-and-set. Otherwise `get` would miss
        and `add` would fail until the entry expires.
        """
        return with_one_timeout(self._add_entry(encoded_key, ttl_s, flags, data, attachment))

    def _add_entry(
        self,
        encoded_key: bytes,
        ttl_s: float | None,
        flags: int,
        data: bytes,
        attachment: Attachment | None,
    ) -> Procedure[int]:
        version = yield from _store_if(
            Mode.ADD, encoded_key, ttl_s, expected=0, flags=flags, data=data, attachment=attachment
        )
        if version:
            return version
        for _ in range(ADD_TRIES):
            dead = yield from self._dead_version(encoded_key)
            if dead is None:
                break
            mode = Mode.CAS if dead else Mode.ADD
            store = _store_if(mode, encoded_key, ttl_s, dead, flags, data, attachment=attachment)
            if version := (yield from store):
                break
        return version

    def _dead_version(self, encoded_key: bytes) -> Procedure[int | None]:
        """Return the version of an entry that is stored, but invalidated or incomplete.

        The result is 0 if the key has no entry, and None if its entry is valid.
        """
        peek = PeekOp((encoded_key,))
        yield peek
        if peek.flags[0] != ENVELOPE:
            return None if peek.versions[0] else 0
        read = GetOp((encoded_key,), meta=True)
        if (yield from self.read_entry(read)) is not None:
            return None
        return found.version if (found := read.found(0)) else 0

    def store_large_if(
        self,
        mode: Mode,
        encoded_key: bytes,
        value: Large,
        flags: int,
        ttl_s: float | None,
        expected: int = 0,
        attachment: Attachment | None = None,
    ) -> Procedure[int]:
        """Add, replace or compare-and-set a large value. Return its version, or 0 if refused.

        Nothing is uploaded if the present entry already fails the condition. That check is skipped
        for a CAS whose upload takes hardly longer. An ADD replaces an entry that reads as absent,
        as in `add_entry`.
        """
        found = None
        if mode is not Mode.CAS or value.size_bytes > bytes_of(UNCHECKED_PIECES):
            read = GetOp((encoded_key,), meta=True)
            read.is_transfer = True
            is_there = (yield from self.read_entry(read)) is not None
            found = read.found(0)
            if found is not None and (
                (mode is Mode.ADD and is_there) or (mode is Mode.CAS and found.version != expected)
            ):
                return 0

        def commit(manifest: bytes) -> Procedure[int]:
            version = 0
            if mode is Mode.ADD and found is not None:
                version = yield from _store_if(
                    Mode.CAS,
                    encoded_key,
                    ttl_s,
                    found.version,
                    flags,
                    manifest,
                    attachment=attachment,
                )
            return version or (
                yield from _store_if(
                    mode, encoded_key, ttl_s, expected, flags, manifest, attachment=attachment
                )
            )

        return (yield from self.store.store_large(encoded_key, value, commit))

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

        Raises:
            Unavailable: The condition held, but the value could not be stored.
        """
        metadata = Metadata(persist=persist)
        encoded_key = self.space.encode_key(key)
        data, flags = yield from self.prepare_entry(
            *self.values.encode(value, encoded_key), metadata
        )
        version = yield from self.store_encoded_if(mode, encoded_key, data, flags, ttl, expected)
        return bool(version)

    def delete(self, key: Key, version: int | None) -> Procedure[bool]:
        operation = DeleteOp((self.space.encode_key(key),), _version(version))
        yield from self.unconfirmed.write_or_invalidate(operation)
        return operation.found[0]

    def delete_many(self, keys: Iterable[Key]) -> Procedure[int]:
        operation = DeleteOp(tuple(dict.fromkeys(self.space.encode_keys(tuple(keys)))))
        yield from self.unconfirmed.write_or_invalidate(operation)
        return sum(operation.found)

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
        fields = Incr(
            self.space.encode_key(key),
            integer("delta", delta),
            None if initial is None else integer("initial", initial),
            self.ttl_of(ttl),
            persist=self.persists(persist),
        )
        operation = IncrOp(fields)
        yield operation
        counter = operation.counter
        assert counter is not None
        if not counter.integer and (counter.found or initial is not None):
            raise SerializationError(
                f"the value of {key!r} is not an integer, was stored with tags, or would overflow"
            )
        if not counter.found and initial is None:
            raise KeyError(key)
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
        return (
            None
            if data is None
            else Just(self.values.decode(data, operation.flags[0], encoded_key))
        )

    def cached(self, encoded_key: bytes, fetch: Fetch | None = None) -> Procedure[Just | None]:
        """Look up a value that the caller can recompute, and return None on a miss.

        An undecodable value also gives None. So does a cluster failure, unless ``on_error`` is
        "raise".
        """
        return self.or_recompute(self.lookup(encoded_key, fetch))

    def fill(
        self,
        key: Key,
        value: Any,
        ttl: TTL | Default,
        metadata: Metadata,
        *,
        is_retry: bool = False,
    ) -> Procedure[bool]:
        """Cache a value that was computed after a miss. Return False if no value was stored.

        Another caller may have stored a value meanwhile. Ours replaces it, because ours may be from
        after a delete that the other caller's computation has missed. But a usable *persistent*
        value is kept: replacing it has to wait for the disk, and invalidates the whole ledger of a
        disk that has failed. A retry keeps any usable value, which may be newer than its first try.

        Unlike a failed `put`, a failed fill leaves no old value to invalidate.
        """
        encoded_key = self.space.encode_key(key)
        data, flags = self.values.encode(value, encoded_key)
        data, flags = yield from self.prepare_entry(data, flags, metadata)
        write = functools.partial(_fill_entry, encoded_key, self.ttl_of(ttl), flags)

        # The key is usually still absent. Only an upload costs enough to check that first.
        if not isinstance(data, Large) and (version := (yield from write(None, data))):
            return version != UNSTORED

        read = GetOp((encoded_key,), meta=True)
        read.is_transfer = isinstance(data, Large)
        yield read
        old_entry = read.found(0)
        is_protected = old_entry is not None and (is_retry or old_entry.is_persistent)
        if is_protected and (yield from self._is_hit(read)):
            return True

        def commit(entry: bytes) -> Procedure[int]:
            version = 0
            if old_entry is not None:
                version = yield from write(old_entry.version, entry)
            if not version:  # the old entry may have expired since it was read
                version = yield from write(None, entry)
            return 0 if version == UNSTORED else version

        if not isinstance(data, Large):
            return bool((yield from commit(data)))
        try:
            return bool((yield from self.store.store_large(encoded_key, data, commit)))
        except NotKept as error:
            self.swallowed.note(error, "the value was not stored")
            return False

    def _is_hit(self, read: GetOp) -> Procedure[bool]:
        """Return whether a completed read of one key has found a value that this client can use."""
        try:
            yield from self.unseal(read)
            read.value(self.values, None)
        except SerializationError:
            return False
        return read.datas[0] is not None

    # --- errors that the caller does not see ------------------------------------------------------

    def or_miss(self, procedure: Procedure[T], fallback: T) -> Procedure[T]:
        """Run a procedure. With ``on_error="miss"``, return ``fallback`` if the cluster fails.

        Mistakes of the caller (InvalidKey, ValueTooLarge, CannotWrite) are still raised.
        """
        try:
            return (yield from procedure)
        except TierclusterError as error:
            if not self.swallow_if_allowed(error):
                raise
            return fallback

    def or_recompute(
        self,
        procedure: Procedure[T | None],
        on_unreadable: Callable[[SerializationError], None] | None = None,
    ) -> Procedure[T | None]:
        """Run a read, and turn its failure into a miss so that the caller recomputes the value.

        Args:
            procedure: The read.
            on_unreadable: Gets the error, in place of the log, if the value cannot be decoded.

        Returns:
            None if `computes_despite` a failure, or if this client cannot decode the value.
        """
        try:
            return (yield from procedure)
        except SerializationError as error:
            if on_unreadable is None:
                self.swallowed.note(error, "treated as a miss")
            else:
                on_unreadable(error)
        except TierclusterError as error:
            if not self.computes_despite(error):
                raise
        return None

    def best_effort(
        self, procedure: Procedure[T], fallback: T, consequence: str = NOT_CACHED, subject: str = ""
    ) -> Procedure[T]:
        """Run optional work, and return ``fallback`` if it fails, whatever ``on_error`` is.

        ``consequence`` and ``subject`` go into the log, as in `Swallowed.note`.
        """
        try:
            return (yield from procedure)
        except TierclusterError as error:
            self.circuit_breaker.record_error(error)
            self.swallowed.note(error, consequence, subject)
            return fallback

    def computes_despite(self, error: TierclusterError) -> bool:
        """Return whether to compute the value instead of raising this error; if so, record it."""
        if not self.options.computes_on_error or isinstance(error, NEVER_A_MISS):
            return False
        self.circuit_breaker.record_error(error)
        self.swallowed.note(error, "treated as a miss")
        return True

    def swallow_if_allowed(self, error: TierclusterError) -> bool:
        """Return whether to treat this error as a miss instead of raising it; if so, record it."""
        is_miss = (
            self.options.computes_on_error
            if isinstance(error, NotSigned)
            else self.options.misses_on_error
        )
        if not is_miss or isinstance(error, NEVER_A_MISS):
            return False
        self.swallowed.note(error)
        return True


def _compresses_well(data: Buffer, flags: int) -> bool:
    """Return whether text or records would take twice the room as a file, which is uncompressed."""
    middle = len(data) // 2
    sample = data[middle : middle + SAMPLE_BYTES]
    return flags not in IN_SECTIONS and 2 * len(zlib.compress(sample, 1)) < SAMPLE_BYTES


def _store_if(
    mode: Mode,
    encoded_key: bytes,
    ttl_s: float | None,
    expected: int,
    flags: int,
    data: bytes,
    attachment: Attachment | None = None,
) -> Procedure[int]:
    operation = OnceStoreOp(mode, (encoded_key,), (data,), bytes((flags,)), ttl_s, expected)
    operation.attachments = (attachment,) if attachment else ()
    operation.is_fill = attachment is not None  # only the result of a function has one
    yield operation
    if operation.versions[0] == UNSTORED:
        raise Unavailable(NO_ROOM)
    return operation.versions[0]


def _fill_entry(
    encoded_key: bytes, ttl_s: float | None, flags: int, replaced: int | None, data: bytes
) -> Procedure[int]:
    """Store a computed entry in place of the version ``replaced``, or of no entry if that is None.

    Returns:
        The new version, 0 if the key has another entry, or UNSTORED if the store has declined it.
    """
    mode = Mode.ADD if replaced is None else Mode.CAS
    operation = FillOp(mode, (encoded_key,), (data,), bytes((flags,)), ttl_s, replaced or 0)
    yield operation
    return operation.versions[0]


def _place_of(found: Fetched) -> str:
    if found.place not in PLACES:
        raise ProtocolError(f"a value was found in an unknown place: {found.place}")
    return PLACES[found.place]


def _version(version: int | None) -> int | None:
    return None if version is None else integer("version", version)


class Tags:
    """Invalidation by tag, for one namespace.

    Each tag has a random token. An entry is stored with the tokens of its tags, and is valid while
    all of them are current.

    The token of a tag is an entry of its own. Whatever removes it (`invalidate`, an eviction, a
    failure) invalidates all entries that name it, because the next token is a new one.

    So an owner refuses to replace a token that an absent disk may bring back. Writers then use the
    tag's *spare* token, and `invalidate` removes both.
    """

    # Why this suffices: docs/design/calls.md#tags.

    def __init__(self, space: Space, unconfirmed: Unconfirmed) -> None:
        self._unconfirmed = unconfirmed
        self._prefix = space.tags().prefix

    def add_tokens(
        self, tags: Iterable[Key], given: Metadata = NO_METADATA, persist: bool = False
    ) -> Procedure[Metadata | None]:
        """Read or create the tokens of these tags. Call this before computing the value.

        A token is a random value that invalidating its tag removes. An entry is valid only while
        the tokens stored with it are current.

        Args:
            tags: The tags of the entry that will be stored.
            given: The entry's other metadata.
            persist: The entry is sure to be persistent, so new tokens are made persistent too.

        Returns:
            ``given`` with the tokens. None if no tier can store them, or the tags keep being
            invalidated.
        """
        return with_one_timeout(self.add_tokens_by_id(tag_ids(tags), given, persist))

    def add_tokens_by_id(
        self, ids: Sequence[bytes], given: Metadata, persist: bool
    ) -> Procedure[Metadata | None]:
        """Return ``given`` plus the validity token of each tag id, creating missing tokens.

        The tokens are in the order of ``ids``. If a tag's usual token cannot be created, its
        fallback token is used. The result is None if that fails too.
        """
        known = yield from self._tokens(ids, meta=persist)
        for _ in range(TAG_TRIES):
            missing = dict.fromkeys(tag for tag in ids if tag not in known)
            if not missing:
                return given._replace(
                    tokens=tuple((tag, known[tag].data) for tag in ids),
                    has_persistent_tokens=all(token.is_persistent for token in known.values()),
                )
            yield from self._make(
                missing, (RAW | PERSISTENT) if persist else RAW, is_fill=given.is_optional
            )
            known.update((yield from self._tokens(missing, meta=persist)))
            ids = [tag if tag in known else fallback_tag_id(tag) for tag in ids]
        return None

    def _make(self, ids: Collection[bytes], flags: int, *, is_fill: bool) -> Procedure[None]:
        tokens = [os.urandom(TOKEN_BYTES) for _ in ids]
        add = OnceStoreOp(Mode.ADD, self.encode_keys(ids), tokens, bytes((flags,)) * len(ids), None)
        add.is_fill = is_fill
        yield add

    def persist(self, tokens: Tokens) -> Procedure[None]:
        """Make these validity tokens of tags survive a crash, unless they were invalidated."""
        # A plain write could undo an invalidation:
        # 1. We read the token.
        # 2. Another client invalidates the tag, which deletes the token.
        # 3. We store the token again, and all entries that name it are valid once more.
        # A compare-and-set fails in step 3. It needs no second try: a token changes only by its
        # removal, or because another writer has made it persistent.
        ours = set(tokens)
        known = yield from self._tokens(dict(tokens), meta=True)
        volatile = {
            tag: found
            for tag, found in known.items()
            if (tag, found.data) in ours and not found.is_persistent
        }
        if not volatile:
            return
        datas = [found.data for found in volatile.values()]
        flags = bytes((RAW | PERSISTENT,)) * len(volatile)
        write = OnceStoreOp(Mode.CAS, self.encode_keys(volatile), datas, flags, None)
        write.each_expected = [found.version for found in volatile.values()]
        write.ttls = [found.ttl for found in volatile.values()]
        yield write
        if UNSTORED in write.versions:
            raise Unavailable(NO_ROOM)

    def encode_keys(self, ids: Iterable[bytes]) -> tuple[bytes, ...]:
        return tuple(self._prefix + tag for tag in ids)

    def _tokens(
        self, ids: Collection[bytes], until: float = inf, *, meta: bool = False
    ) -> Procedure[dict[bytes, Fetched]]:
        """Read the current validity token of each tag id that has one.

        The read bypasses the in-process cache, whose copies may lag.
        """
        if not ids:
            return {}
        get = GetOp(self.encode_keys(ids), meta)
        get.until = until
        yield get
        return {tag: found for at, tag in enumerate(ids) if (found := get.found(at))}

    def invalidate(self, tag: Key) -> Procedure[int]:
        (usual,) = tag_ids((tag,))
        keys = self.encode_keys((usual, fallback_tag_id(usual)))
        yield from self._unconfirmed.write_or_invalidate(DeleteOp(keys))
        return 1

    # --- reads ----------------------------------------------------------------------------------

    def filter_valid(
        self, sealed: Mapping[int, bytes], until: float
    ) -> Procedure[dict[int, Envelope]]:
        """Parse stored values with metadata, and return those that no tag has invalidated.

        Args:
            sealed: The stored bytes of values with metadata, by index.
            until: The deadline, in monotonic seconds.
        """
        opened = {index: _opened(data) for index, data in sealed.items()}
        ids = {tag for envelope in opened.values() for tag, _ in envelope.metadata.tokens}
        if not ids:
            return opened
        known = yield from self._tokens(ids, until)
        return {
            index: envelope
            for index, envelope in opened.items()
            if all(
                tag in known and known[tag].data == token for tag, token in envelope.metadata.tokens
            )
        }


def _take_sealed(read: GetOp) -> dict[int, bytes]:
    """Remove the values that carry metadata from a read, and return them by key index.

    They count as misses until the caller has checked their tags and put them back.
    """
    taken: dict[int, bytes] = {}
    for index, data in enumerate(read.datas):
        if data is not None and read.flags[index] == ENVELOPE:
            taken[index] = data
            read.datas[index] = None
    return taken


def _opened(sealed: bytes) -> Envelope:
    """Split stored bytes into metadata and value.

    Malformed bytes are passed on unchanged, so that the error is raised when the value is decoded.
    """
    try:
        return unseal(sealed)
    except SerializationError:
        return Envelope(Metadata(), sealed, ENVELOPE)


class NotSigned(SerializationError):
    """A value lacks this client's signature, as all values do after a change of the secret.

    Unless ``on_error`` is "raise", the read counts as a miss.
    """


class Unlogged(SerializationError):
    """An error that is counted but not logged, because it is harmless or reported elsewhere."""


class Swallowed:
    """Counts the errors hidden from the caller, and logs the first of each kind in a burst.

    All threads of a client share this object. Only failing calls use it.

    Attributes:
        unconfirmed: The invalidations that are pending because of such errors.
        gate: The circuit breaker. It logs an outage itself, so those errors are only counted here.
    """

    def __init__(
        self, unconfirmed: Unconfirmed | None = None, gate: CircuitBreaker | None = None
    ) -> None:
        self.circuit_breaker = gate or CircuitBreaker()
        self.unconfirmed = unconfirmed or Unconfirmed()
        self._counts: Counter[str] = Counter()
        self._last: dict[str, float] = {}  # by the subject and the error's name

    def note(
        self, error: TierclusterError, consequence: str = "returned as a miss", subject: str = ""
    ) -> None:
        """Count a hidden error, and log it if it is the first of its kind in a burst.

        Args:
            error: The error that the caller will not see.
            consequence: What happened instead of raising, for the log.
            subject: The affected cached function, if any. Each function has its own bursts.
        """
        # Break the reference cycle that would keep the call's arguments alive.
        error.__traceback__ = None
        now = monotonic()
        name = public_name(error)
        what = f"{subject}: {name}" if subject else name
        with fork_lock():
            self._counts[name] += 1
            if isinstance(error, Unlogged):
                return
            is_first = now - self._last.get(what, -QUIET_S) >= QUIET_S
            self._last[what] = now
        if is_first and not (self.circuit_breaker.is_open and isinstance(error, OUTAGE_ERRORS)):
            start = f"{abridged(subject, MAX_TITLE_CHARS)}: {name}: " if subject else f"{name}: "
            # A function's errors need the room for their advice.
            more = "" if subject else "; further errors are only counted in client.stats()"
            end = f" ({consequence}{more})"
            text = abridged(" ".join(str(error).split()), MAX_WARNING_CHARS - len(start + end))
            _log.warning("%s%s%s", start, text, end)

    def counts(self) -> dict[str, int]:
        with fork_lock():
            return dict(self._counts)
