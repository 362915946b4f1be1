"""Stores the serialized results of a cached function, at once or after an outage.

A key is claimed before its result is computed, and an invalidation meanwhile ends the claim.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from tiercluster.common.clock import monotonic
from tiercluster.memoize.catalog.records import Record
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.procedures.circuit_breaker import DeferredResult
from tiercluster.values.encodings import COSTLY_S, PERSISTENT
from tiercluster.values.envelopes import Large, Metadata

from . import claims
from .claims import Entry, State
from .explanations import Explainer


class EncodedResult(NamedTuple):
    """All that is stored of a result. It keeps neither the value nor the call's arguments alive.

    Attributes:
        call_index: The position of the result's call in the `CacheFill`.
    """

    call_index: int
    entry: Entry
    metadata: Metadata
    size_bytes: int
    record: Record | None


class ResultWriter(NamedTuple):
    """Stores encoded results, now or after an outage.

    Attributes:
        symbols: The hashes of the code and globals that computed the results, by label.
    """

    api: Api
    explainer: Explainer
    symbols: Mapping[str, bytes]
    ttl_s: float | None

    def store(
        self,
        writes: Sequence[EncodedResult],
        *,
        may_sync_later: bool = False,
        may_suspend: bool = False,
    ) -> Procedure[None]:
        """Store results in one request, except those whose keys were invalidated during the run.

        Args:
            writes: The serialized results.
            may_sync_later: The store may reply before the results have reached its disk.
            may_suspend: The caller may do other work between the request and its reply.
        """
        # A result is valid only while the tokens of its tags are unchanged. So the tokens of a
        # persistent result must survive a restart, too.
        tokens: list[tuple[bytes, bytes]] = []
        for write in writes:
            metadata = write.metadata
            if not metadata.tokens or metadata.has_persistent_tokens:
                continue
            if write.entry.flags & PERSISTENT:
                tokens += metadata.tokens
        if tokens:
            with_tokens = Metadata(tuple(dict.fromkeys(tokens)), is_optional=True)
            yield from self.api.persist_tokens(PERSISTENT, with_tokens)

        entries = [write.entry for write in writes]
        cost_s = writes[0].metadata.cost_s  # the same for all, since one run has computed them
        yield from claims.store(
            self.api,
            entries,
            self.ttl_s,
            cost_s,
            may_sync_later=may_sync_later,
            may_suspend=may_suspend,
        )

    def record_stored(self, writes: Sequence[EncodedResult]) -> Procedure[None]:
        """Tell the explainer which of these results were stored."""
        stored_state = State.STORED  # Hot path: looking up a member of an enum is slow.
        stored = [write for write in writes if write.entry.claim.state is stored_state]
        self.explainer.forget_not_stored(write.entry.claim.key for write in stored)

        records = [write.record for write in stored if write.record is not None]
        if records:
            yield from self.explainer.remember_stored(records, self.symbols, stored[0].entry.flags)

    def defer(self, write: EncodedResult, on_done: Callable[[], None]) -> bool:
        """Keep a costly result in memory during an outage, to store it when the cluster is back.

        Args:
            write: The result. The client's circuit breaker keeps a copy, if it has room.
            on_done: Called once the result has been stored or given up.

        Returns:
            Whether the result was queued.
        """
        breaker = self.api.circuit_breaker
        is_in_outage = breaker.is_open
        is_persistent = bool(write.entry.flags & PERSISTENT)
        is_worth_keeping = is_persistent or write.metadata.cost_s >= COSTLY_S
        if not (is_in_outage and is_worth_keeping and breaker.has_room(write.size_bytes)):
            return False

        # The buffers of a large result are the memory of its arrays, which the caller may change.
        try:
            data = write.entry.data
            if isinstance(data, Large):
                data = data._replace(buffers=[bytes(buffer) for buffer in data.buffers])
            entry_copy = write.entry._replace(data=data)
            write_copy = write._replace(entry=entry_copy)
        except MemoryError:
            return False

        deferred = DeferredResult(
            size_bytes=write.size_bytes,
            cost_s=write.metadata.cost_s,
            store_id=write.entry.claim.store_id,
            store=partial(self._store_deferred, write_copy, deferred_at=monotonic()),
            end=on_done,
        )
        return self.api.circuit_breaker.defer(deferred)

    def _store_deferred(self, write: EncodedResult, deferred_at: float) -> Procedure[bool]:
        """Store a result after an outage for the rest of its TTL, and return whether that worked.

        The result is dropped if it has expired, or this client has tried to invalidate it.
        """
        claim = write.entry.claim
        remaining_ttl_s = None
        if self.ttl_s is not None:
            remaining_ttl_s = self.ttl_s - (monotonic() - deferred_at)
        has_expired = remaining_ttl_s is not None and remaining_ttl_s <= 0
        if self._has_pending_invalidation(write) or has_expired:
            yield from claims.withdraw([claim])
            return False

        writer_with_remaining_ttl = self._replace(ttl_s=remaining_ttl_s)
        yield from writer_with_remaining_ttl.store([write])
        yield from self.record_stored([write])
        return claim.state is State.STORED

    def _has_pending_invalidation(self, write: EncodedResult) -> bool:
        """Return whether a delete of the result's key, or of one of its tags, is still queued."""
        tag_keys = self.api.tags.encode_keys(tag for tag, _ in write.metadata.tokens)
        keys = [write.entry.claim.encoded_key, *tag_keys]
        return any(self.api.unconfirmed.hides(key) for key in keys)
