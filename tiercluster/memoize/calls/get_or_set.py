"""Implements `Client.get_or_set`: read a key, and on a miss, compute and store its value.

As for a cached function, the key is claimed first, so that a write or a delete during the
computation wins (`claims`), and the value expires with the results that it uses (`inheritance`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from tiercluster.common.clock import monotonic
from tiercluster.common.units import Duration
from tiercluster.errors import CannotWrite, SerializationError, TierclusterError
from tiercluster.memoize import switches
from tiercluster.operations.steps import Just, Procedure
from tiercluster.procedures.api import Api
from tiercluster.procedures.circuit_breaker import is_outage
from tiercluster.procedures.tags import has_unread_token
from tiercluster.procedures.unstored import LONG_RUN_S, NOT_CACHED
from tiercluster.values.encodings import COSTLY_S
from tiercluster.values.envelopes import Large, Metadata, checked_persist, checked_tags
from tiercluster.values.keys import Key
from tiercluster.values.serialization import TTL, Default

from . import claims
from .claims import Claim, Entry, State
from .inheritance import Inheritance, Source, SourceApi, add_inherited, current_inheritance
from .outcomes import Outcome, Status
from .result_writer import MAY_BE_INVALIDATED, EncodedResult, ResultWriter
from .single_flight import (
    LockState,
    SingleFlightLock,
    load_missing,
    single_flight_lock,
    with_lookup_counted,
)


def get_or_set(
    api: Api,
    key: Key,
    compute: Any,
    ttl: TTL | Default,
    lock: bool | Duration | None,
    tags: Iterable[Key] = (),
    persist: bool | None = None,
) -> Procedure[Any]:
    """Return the value of a key; on a miss, compute and store it.

    `Client.get_or_set` documents the arguments.

    Raises:
        ValueError: The ``lock`` is invalid.
    """
    loader = ValueLoader(api, key, compute, ttl, checked_tags(tags), checked_persist(persist))
    return (yield from api.circuit_breaker.guard(loader.get_or_load(single_flight_lock(lock))))


class ValueLoader:
    """The `Loader` of `get_or_set`, for a function without arguments or a ready value.

    Attributes:
        encoding_error: Why the computed value could not be serialized, if so.
    """

    encoding_error: CannotWrite | None = None

    def __init__(
        self,
        api: Api,
        key: Key,
        value_or_function: Any,
        ttl: TTL | Default,
        tags: Sequence[Key],
        persist: bool | None,
    ) -> None:
        self._source = Source(api, "get_or_set", api.ttl_of(ttl))
        self._caller = current_inheritance()
        self.api = api if self._caller is None else SourceApi(api, self._source)

        self._claim = Claim(self.api, key)
        self.encoded_key = self._claim.encoded_key
        self._value_or_function = value_or_function
        self._tags = tags
        self._persist = persist

    @property
    def owns_claim(self) -> bool:
        return self._claim.is_owned

    @property
    def was_superseded(self) -> bool:
        """Whether our value was refused, because the key was written or deleted meanwhile."""
        return self._claim.state is State.REJECTED

    def get_or_load(self, lock: SingleFlightLock | None) -> Procedure[Any]:
        """Return the cached value, or else one that this or another caller has computed."""
        started_at = monotonic()
        deadline = self.api.first_read_deadline()

        # If a cached function is asking for this value, our tags must invalidate its result, too.
        if self._caller is not None:
            yield from self._caller.read_tokens(self._source, [self._tags], calls=None)

        # Reserve the key if the read misses, unless a lock may let another caller compute.
        fetch = None if lock else self._claim.fetch
        cached = yield from self.api.cached(self.encoded_key, fetch)
        if cached is not None:
            self.api.lookups.count(is_hit=True)
            return cached.value

        # However the loading ends, release the key if it is still reserved.
        load = self._load(lock, started_at, deadline)
        outcome = yield from claims.withdraw_on_error([self._claim], load)
        if outcome.status is not Status.DEFERRED:
            yield from claims.withdraw([self._claim])
        return outcome.value

    def _load(
        self, lock: SingleFlightLock | None, started_at: float, deadline: float
    ) -> Procedure[Outcome]:
        if callable(self._value_or_function):
            switches.check_run_allowed(repr(self._claim.key), "no value could be read for this key")
        load = load_missing(self, lock, started_at, deadline)
        return (yield from with_lookup_counted(self.api, load))

    def read(self) -> Procedure[Just | None]:
        return self.api.cached(self.encoded_key)

    def compute_and_store(self, lock_state: LockState) -> Procedure[Outcome]:
        """Compute the value, and try to cache it. A failing cluster never fails the call."""
        # Reserve the key and read its tags first, so that an invalidation meanwhile is noticed.
        metadata = yield from self._prepare(lock_state)

        # If the function uses other cached results, the value inherits their tags and TTLs.
        inheritance = Inheritance(self._source, is_untracked=None)
        began_at = monotonic()
        value, cost_s = yield from self._compute(lock_state, inheritance)
        if metadata is None:
            return self._report_unprepared(value, cost_s)

        metadata = metadata._replace(cost_s=cost_s)

        # Store the value with its inherited tags, unless we could overlook their invalidation.
        inherited_tags = yield from inheritance.finish(own_tag_count=len(metadata.tokens))
        metadata = add_inherited(inherited_tags, metadata)
        has_unread_tokens = has_unread_token(metadata.tokens)
        is_worth_saving = cost_s >= COSTLY_S or self.api.persists(self._persist)
        if not inheritance.is_complete or (has_unread_tokens and not is_worth_saving):
            return self._report_unprepared(value, cost_s)

        if inheritance.hidden_inputs:  # for example, there are too many tags
            self._report_error(SerializationError(inheritance.hidden_inputs[0].reason), cost_s)
            return Outcome(value, Status.NOT_STORED)

        writer = ResultWriter(
            api=self.api,
            function=self._name,
            ttl_s=inheritance.limit_ttl(self._source.ttl_s),
            began_at=began_at,
            is_costly=cost_s >= COSTLY_S,
            has_unread_tokens=has_unread_tokens,
            has_earlier_tokens=inheritance.has_earlier_tokens,
            call_tag=None,
            explainer=None,
            symbols={},
        )
        status = yield from self._store(value, metadata, writer, lock_state)
        return Outcome(value, status)

    @property
    def _name(self) -> str:
        """What warnings call this computation. The key is left out, since it may be a secret."""
        function_name = getattr(self._value_or_function, "__qualname__", None)
        return f"get_or_set({function_name})" if isinstance(function_name, str) else "get_or_set"

    def _report_unprepared(self, value: Any, cost_s: float) -> Outcome:
        if cost_s >= COSTLY_S:
            failure = self._claim.failure
            reason = MAY_BE_INVALIDATED if failure is None or is_outage(failure) else str(failure)
            self.api.circuit_breaker.unstored.report(self._name, reason, cost_s=cost_s)
        return Outcome(value, Status.UNPREPARED)

    def _report_error(self, error: TierclusterError, cost_s: float) -> None:
        if cost_s >= LONG_RUN_S:
            self.api.swallowed.note_unstored(error, self._name, cost_s=cost_s)
        else:
            self.api.swallowed.note(error, NOT_CACHED)

    def _compute(
        self, lock_state: LockState, inheritance: Inheritance
    ) -> Procedure[tuple[Any, float]]:
        """Return the value and the seconds that it took to compute, which is 0 for a ready one."""
        if not callable(self._value_or_function):
            return self._value_or_function, 0.0
        return (yield from inheritance.run(lock_state.compute_timed(self._value_or_function)))

    def can_prepare(self) -> Procedure[bool]:
        metadata = yield from self._prepare(LockState())
        return metadata is not None

    def _prepare(self, lock_state: LockState) -> Procedure[Metadata | None]:
        """Claim the key and read the tags. None means that an invalidation could go unnoticed."""
        yield from claims.take(self.api, [self._claim], is_exclusive=lock_state.is_exclusive)
        if not self._claim.is_taken:
            return None
        lock_state.keys_to_keep_alive.append(self.encoded_key)

        base = Metadata(is_optional=True, persist=self._persist)
        metadata = yield from lock_state.read_tag_tokens(self.api, [self._tags], base)
        return None if metadata is None else metadata[0]

    def _store(
        self, value: Any, metadata: Metadata, writer: ResultWriter, lock_state: LockState
    ) -> Procedure[Status]:
        """Store the value now, or else queue it if it is costly and the cluster is down."""
        api = self.api
        writes = []
        try:
            data, flags = api.values.encode(value, self.encoded_key)
            data, flags = yield from api.compress(data, flags, metadata)
            data, flags = api.build_entry(data, flags, metadata)
            size_bytes = data.size_bytes if isinstance(data, Large) else len(data)
            entry = Entry(self._claim, data, flags, record=None)
            writes.append(EncodedResult(0, entry, metadata, size_bytes, record=None))

            store_once = partial(writer.store, writes)
            yield from lock_state.store_with_retries(api, store_once, metadata.cost_s)
        except TierclusterError as error:
            if isinstance(error, CannotWrite):
                self.encoding_error = error
            if writes and writer.defer(writes, error, on_done=lock_state.give_up):
                return Status.DEFERRED
            self._report_error(error, metadata.cost_s)
            return Status.NOT_STORED
        return Status.STORED if self._claim.state is State.STORED else Status.SUPERSEDED
