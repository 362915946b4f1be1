"""Storing one result of a cached function, whether a call or a batch computes it.

    claim the key --> read the tags' tokens --> compute --> store, with its record
                                                              '--not stored--> withdraw the claim

A failure of the cluster, at any of these steps, only leaves the result uncached. But if an outage
begins after the first two, a costly result is kept, and stored under its claim when that is over.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from tiercluster.calls.api import NOT_CACHED, Api
from tiercluster.calls.gate import FAILURES, Kept
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.store.operations import Attachment
from tiercluster.store.steps import Procedure
from tiercluster.values.serialization import COSTLY_S, PERSISTENT, Large, Metadata

from .claims import Claim
from .default_keys import Call, ChangedArgument
from .explanations import Explainer, Stored, preview
from .function_keys import FunctionKeys
from .named_files import strings_in
from .single_flight import Fate, Outcome, Turn
from .trust import Trust

SEE_THE_LOG: Final = "it ran, but its result could not be stored; see the logger tiercluster"


class Computed(NamedTuple):
    """A result that may be stored. ``call``: with the inputs as the function has left them."""

    value: Any
    call: Call
    metadata: Metadata


# Runs the function, or waits for the batch. It gets the metadata with the tokens of the tags, or
# None if the result cannot be stored. It returns an `Outcome` for a result that is not to be.
Computation = Callable[[Metadata | None], Procedure[Computed | Outcome]]


class Results:
    """Stores the results of one function. ``given``: the metadata that they have in common.
    ``hashed``: as for `preview`; None if the arguments are not to be shown."""

    def __init__(
        self,
        api: Api,
        keys: FunctionKeys,
        trust: Trust,
        explainer: Explainer,
        given: Metadata,
        hashed: tuple[type, ...] | None,
    ) -> None:
        self._api = api
        self._keys = keys
        self._trust = trust
        self._explainer = explainer
        self._given = given
        self._hashed = hashed

    def load(
        self, call: Call, claim: Claim, turn: Turn, ttl_s: float | None, compute: Computation
    ) -> Procedure[Outcome]:
        """Take the claim, compute the result, and store it if the claim is intact."""
        # This comes first, because the function may change its arguments.
        arguments = "" if self._hashed is None else preview(call, self._hashed)

        def compute_and_store() -> Procedure[Outcome]:
            result = yield from compute((yield from self._prepare(call, claim, turn)))
            if isinstance(result, Outcome):
                return result
            return (yield from self._try_to_store(result, claim, turn, ttl_s, arguments))

        result = yield from claim.withdrawn_on_error(compute_and_store())
        if result.fate is not Fate.KEPT:
            yield from claim.withdraw()
        if result.fate in (Fate.UNPREPARED, Fate.UNSTORED):
            self._explainer.note_unstored(call, result.why or SEE_THE_LOG)
        return result

    def can_prepare(self, call: Call) -> Procedure[bool]:
        """Whether the key can be claimed, and the tags read, now."""
        claim = Claim(self._api, call.key)  # an exclusive one would replace a newer result
        metadata = yield from claim.withdrawn_on_error(self._prepare(call, claim, Turn()))
        yield from claim.withdraw()
        return metadata is not None

    def _prepare(self, call: Call, claim: Claim, turn: Turn) -> Procedure[Metadata | None]:
        tags = self._keys.tags(call.args, call.kwargs)
        if not (yield from claim.take()):
            return None
        if claim.is_own or turn.is_exclusive:
            turn.relies_on.append(claim.encoded_key)
        return (yield from turn.read_tokens(self._api, tags, self._given))

    def _try_to_store(
        self, result: Computed, claim: Claim, turn: Turn, ttl_s: float | None, arguments: str
    ) -> Procedure[Outcome]:
        try:
            fate = yield from self._store(result, claim, turn, ttl_s, arguments)
        except TierclusterError as error:
            return self.failed(result.value, error)
        return Outcome(result.value, fate)

    def failed(self, value: Any, error: TierclusterError) -> Outcome:
        """Report the error that keeps a result from being stored."""
        if not isinstance(error, ChangedArgument):
            self._api.swallowed.note(error, NOT_CACHED, self._keys.name)
        return Outcome(value, Fate.UNSTORED, str(error))  # the log has only the first of a burst

    def _store(
        self, result: Computed, claim: Claim, turn: Turn, ttl_s: float | None, arguments: str
    ) -> Procedure[Fate]:
        api = self._api
        value, call, metadata = result
        # If the function has written files that are in its key, the result goes under the key that
        # they give now. So it hits for as long as they stay as the function has left them.
        if call.key != claim.key and not (yield from claim.move_to(call.key)):
            return Fate.UNSTORED
        began_at = time.time()
        data, flags = api.values.encode(value, claim.encoded_key)
        size_bytes = data.size_bytes if isinstance(data, Large) else len(data)
        if not (claim.is_far or claim.is_in_bulk):  # each file takes round trips of its own
            data, flags = api.quickest_form(data, flags, metadata)
        if (default := self._keys.default) is not None:
            buffers = data.buffers if isinstance(data, Large) else [data]
            trace = default.surroundings.tied(metadata.trace, strings_in(value), buffers)
            metadata = metadata._replace(trace=trace and self._trust.signed(call, trace))
        data, flags = api.entry(data, flags, metadata)
        stored = Stored(call, size_bytes, flags, metadata, ttl_s, began_at)
        record, note_stored = self._explainer.record_of(stored, arguments)
        write = _Write(api, claim, data, flags, metadata, ttl_s, record, note_stored)
        try:
            is_stored = yield from turn.retrying(api, lambda _: write.now(), metadata.cost_s)
        except FAILURES:
            if not write.keep(size_bytes, turn.end):
                raise
            return Fate.KEPT
        return Fate.STORED if is_stored else Fate.SUPERSEDED


class _Write(NamedTuple):
    """An encoded result, with all that it takes to store it."""

    api: Api
    claim: Claim
    data: bytes | Large
    flags: int
    metadata: Metadata
    ttl_s: float | None
    record: Attachment
    note_stored: Callable[[], Procedure[None]]

    def now(self) -> Procedure[bool]:
        """False if the claim is no longer intact."""
        yield from self.api.persist_tokens(self.flags, self.metadata)
        if not (yield from self.claim.store(self.data, self.flags, self.ttl_s, self.record)):
            return False
        yield from self.note_stored()
        return True

    def keep(self, size_bytes: int, end: Callable[[], None]) -> bool:
        """Leave a costly result with the gate, if this is an outage and there is room."""
        gate = self.api.gate
        cost_s = self.metadata.cost_s
        is_costly = cost_s >= COSTLY_S or self.flags & PERSISTENT
        if not (gate.is_shut and is_costly and gate.has_room(size_bytes)):
            return False
        try:
            store = partial(self._replace(data=_copied(self.data)).late, monotonic())
        except MemoryError:
            return False
        return gate.keep(Kept(size_bytes, cost_s, self.claim.store_id, store, end))

    def late(self, kept_at: float) -> Procedure[bool]:
        """Store it for the rest of its TTL, unless this client has tried to invalidate it."""
        api = self.api
        ttl_s = None if self.ttl_s is None else self.ttl_s - (monotonic() - kept_at)
        tokens = api.tags.encode_keys(tag for tag, _ in self.metadata.tokens)
        is_hidden = any(map(api.unconfirmed.hides, (self.claim.encoded_key, *tokens)))
        if is_hidden or (ttl_s is not None and ttl_s <= 0):
            yield from self.claim.withdraw()
            return False
        return (yield from self._replace(ttl_s=ttl_s).now())


def _copied(data: bytes | Large) -> bytes | Large:
    """The buffers of a large result are the memory of its arrays, which the caller may change."""
    if isinstance(data, Large):
        return data._replace(buffers=[bytes(buffer) for buffer in data.buffers])
    return data
