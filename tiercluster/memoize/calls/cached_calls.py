"""Implements the calls of a cached function: read the cache, and on a miss, compute and store.

The methods are generators that yield their I/O steps, so that sync and async clients share them.

    hit, fresh ------------> return the result
    hit, past its TTL -----> ask for the lock --granted--> recompute, store, return the new result
                                    '--another caller holds it--> return the cached result
    miss ------------------> the read has claimed the key; compute, store if the claim is intact

A result outlives its TTL only by the seconds of the ``stale`` option.

A miss first goes through `single_flight`, so that only one caller computes. A call may also have
results under *earlier keys*: from before a change that a user has kept, which may have moved the
function (`history`), or from before its script's project was renamed (`former_names`).
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, Self

from tiercluster.common.clock import monotonic
from tiercluster.common.loading import lazy_property
from tiercluster.common.units import Duration
from tiercluster.errors import DeadlineExceeded, SerializationError, TierclusterError, Unavailable
from tiercluster.memoize import switches
from tiercluster.memoize.bugs import (
    FunctionFailed,
    call_user_code,
    ignoring_bugs,
    with_bug_fallback,
)
from tiercluster.memoize.catalog.call_tags import CallTags
from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.catalog.hits import Hits
from tiercluster.memoize.catalog.kept import KeptChanges, tag_of_kept_results
from tiercluster.memoize.catalog.reports import (
    RESULT_HEADINGS,
    CachedResult,
    Explanation,
    Table,
    escape_unprintable,
)
from tiercluster.memoize.caveats import RUNS_UNCACHED, Caveat, Caveats
from tiercluster.memoize.code.origins import innermost
from tiercluster.memoize.code.projects import Home
from tiercluster.memoize.hashing.fingerprints import HashBy
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.memoize.inputs import generators
from tiercluster.memoize.inputs.active_watches import record_files
from tiercluster.memoize.inputs.depends_on import Dependency, UncheckableInput
from tiercluster.memoize.keeping.revisions import Subject
from tiercluster.memoize.keys.argument_hashes import repeat_stream_reads
from tiercluster.memoize.keys.call import Call, can_key_change, has_default_key
from tiercluster.memoize.keys.default_keys import DefaultKeys
from tiercluster.memoize.keys.errors import NoKey, UntestedPython
from tiercluster.memoize.keys.function_keys import FunctionKeys, KeyMaker, Version
from tiercluster.memoize.keys.key_settings import tracking_of
from tiercluster.memoize.keys.project_options import with_project_options
from tiercluster.memoize.keys.trust import Trust
from tiercluster.memoize.pickles.result_codec import api_for_results
from tiercluster.memoize.reach.imports import is_loaded
from tiercluster.memoize.reach.tracking import Tracking
from tiercluster.operations.operations import DeleteOp
from tiercluster.operations.steps import Compute, Just, Procedure, intercepted
from tiercluster.procedures.api import Api, Fetch
from tiercluster.procedures.witnesses import namespace_witness
from tiercluster.values.classes import current_scope
from tiercluster.values.envelopes import Metadata, checked_persist
from tiercluster.values.keys import Key
from tiercluster.values.numbers import period
from tiercluster.values.serialization import DEFAULT, TTL, Default
from tiercluster.values.serializers import Serializer, SerializerName

from . import claims
from .bypassing import KeepReason, PayoffMonitor, payoff_for
from .call_log import CallLog, log_uncached_call
from .claims import Claim
from .history import RECHECK_S, FunctionHistory
from .inheritance import Inheritance, Source, SourceApi, current_inheritance
from .key_steps import complete_key, repeat_earlier_imports, yield_to_event_loop
from .outcomes import Outcome, ResultWithTtl, Status, read_with_ttl
from .payoff import NOTICEABLE_CHECK_S
from .variants import Variants

if TYPE_CHECKING:
    from .announcements import Announcements
    from .computing import Computing
    from .explanations import Explainer
    from .former_names import FormerNames
    from .single_flight import SingleFlightLock


def function_and_ttl(function_or_ttl: Any, ttl: TTL | Default) -> tuple[Any, TTL | Default]:
    """Interpret the first argument of `cached`, as in ``@cached`` or ``@cached(60)``.

    Returns:
        The function (None in the second form), and the TTL.

    Raises:
        TypeError: The TTL was given twice.
    """
    if callable(function_or_ttl) or isinstance(function_or_ttl, classmethod):
        return function_or_ttl, ttl
    if function_or_ttl is DEFAULT:
        return None, ttl
    if ttl is not DEFAULT:
        raise TypeError("cached() got multiple values for argument 'ttl'")
    return None, function_or_ttl


class Batching(NamedTuple):
    """The options that only `Client.batched` has."""

    batch_size: int
    progress: bool
    split: Sequence[str]
    shared: Sequence[str]


@dataclass(frozen=True, slots=True)
class Caching:
    """The options of one `Client.cached` decorator, which documents them.

    Pickled cached functions refer to this class by name, so moving it breaks existing pickles.
    """

    ttl: TTL | Default = DEFAULT
    key: KeyMaker = None
    cache_none: bool = True
    unless: Callable[[Any], bool] | None = None
    stale_s: Duration = 0.0
    tags: Sequence[str] = ()
    lock: bool | Duration | None = None
    version: Version = None
    persist: bool | None = None
    ignore: Sequence[str] = ()
    hash_by: HashBy | None = None
    depends_on: Sequence[Dependency] = ()
    untracked: Sequence[str] = ()
    serializer: SerializerName | Serializer | None = None
    previews: bool = True
    # The script's project, determined at decoration because a worker may lack its directories.
    home: Home | None = None
    batching: Batching | None = None
    watch: bool = True

    def allows(self, value: Any) -> bool:
        """Return whether the ``cache_none`` and ``unless`` options allow caching this result."""
        if value is None and not self.cache_none:
            return False
        if self.unless is None:
            return True
        # Even `bool` runs the user's code, and may raise, as it does for an array.
        is_excluded = call_user_code(bool, call_user_code(self.unless, value))
        return not is_excluded


class CachedCalls:
    """The operations of one decorated function: call, refresh, invalidate, explain and so on.

    `CachedFunction` and `AsyncCachedFunction` run the procedures that these return.

    Attributes:
        tracking: The options that say which inputs belong in the key.
        source: The function as its cached callers see it.
        caveats: The function's warnings, which the caller must log after each operation.
    """

    def __init__(
        self,
        api: Api,
        function: Callable[..., Any],
        caching: Caching,
        hits: Hits | None = None,
        caveats: Caveats | None = None,
        prefix: str | None = None,
    ) -> None:
        """Check the options, so that a mistake raises at decoration and not in the first call.

        With a ``prefix``, this stands for the function as it was named before a move.
        """
        self._client_api = api
        self._function = function
        self._caching = caching
        self._hits = hits or Hits()
        if caching.serializer is not None:
            api = api.with_serializer(caching.serializer)

        # Validate the options for expiry, locking and persistence, and apply their defaults.
        self._ttl_s = api.ttl_of(caching.ttl)
        self._stale_s = period("stale", caching.stale_s)
        self._stored_ttl_s = self._ttl_s  # ``stale=`` keeps a result for longer than its TTL
        if self._ttl_s is not None and self._ttl_s > 0:
            self._stored_ttl_s = self._ttl_s + self._stale_s

        self._lock: SingleFlightLock | None = None
        if caching.lock:
            from .single_flight import single_flight_lock  # noqa: PLC0415

            self._lock = single_flight_lock(caching.lock)

        persist = checked_persist(caching.persist)
        self._persist = api.options.persist if persist is None else persist

        # These derive the key of a call.
        self.tracking: Tracking = _inputs_to_track(api, function, caching)
        self._keys: FunctionKeys = FunctionKeys(
            function,
            key=caching.key,
            tags=caching.tags,
            version=caching.version,
            tracking=self.tracking,
            home=caching.home,
            serializer="" if caching.serializer is None else api.values.name,
            has_ttl=caching.ttl is not DEFAULT and self._ttl_s is not None,
            watch=caching.watch,
            caveats=caveats,
            prefix=prefix,
        )
        self.caveats: Caveats = self._keys.caveats

        # These read results, and reject those that are outdated.
        api = api_for_results(api, self.caveats)
        self._trust = Trust(api, self._keys, self._stored_ttl_s)
        self._call_tags = CallTags.of_function(self._keys.prefix)
        (witness_key,) = api.tags.encode_keys([self._call_tags.any])
        api.circuit_breaker.witnesses.register(api.space, witness_key)
        self.source = Source(
            api,
            name=self._keys.name,
            ttl_s=self._ttl_s,
            stale_s=self._stale_s,
            call_tags=self._call_tags,
            has_tags=bool(caching.tags),
            function=innermost(function),
        )
        find_expired = None if self._ttl_s is None else self._trust.find_expired
        self._api = SourceApi(api.with_trace_check(self._trust), self.source, find_expired)
        self._variants = Variants(self._api, self._keys)
        self._catalog = Catalog(self._api, self._keys.prefix)
        hidden_types = tuple(self.tracking.hash_by)
        self._log = CallLog(self._keys, hidden_types, has_previews=caching.previews)

        # These find the results from before a kept change, or a renaming of the project.
        scheme = self._keys.scheme
        self._history = None
        if isinstance(scheme, DefaultKeys):
            self._history = FunctionHistory(scheme, self._catalog, self._trust, self._hits)
        self._by_former_name: dict[Home | str, Self] = {}

        # These measure whether caching the function saves time.
        keep_reason = self._reason_to_keep_caching()
        options = (self._catalog.keys, keep_reason, caching.key is None, *self.tracking.hash_by)
        self._payoff = payoff_for(innermost(function), options)
        self._monitor = PayoffMonitor(
            self._api, self._keys, self._catalog, self._payoff, keep_reason
        )

    def _reason_to_keep_caching(self) -> KeepReason | None:
        """Return why the function must stay cached even if that is slower than running it."""
        # These options show that the user wants more from the cache than speed.
        if self._persist:
            return KeepReason.PERSIST
        if self._lock is not None:
            return KeepReason.LOCK
        if self._ttl_s is not None:
            return KeepReason.TTL

        # An async function probably calls a service, which may cost money.
        undecorated = innermost(self._function)
        if inspect.iscoroutinefunction(self._function) or inspect.iscoroutinefunction(undecorated):
            return KeepReason.ASYNC
        return None

    # --- what a hit does not need, and so does not load -------------------------------------------

    @lazy_property
    def _explainer(self) -> Explainer:
        from .explanations import Explainer  # noqa: PLC0415

        is_batched = self._caching.batching is not None
        return Explainer(self._api, self._keys, self._trust, self._catalog, is_batched=is_batched)

    @lazy_property
    def _former_names(self) -> FormerNames:
        from .former_names import FormerNames  # noqa: PLC0415

        # A custom key does not contain the name of a script's project, so has no former names.
        script = self._caching.home if self._caching.key is None else None
        return FormerNames(self._api, self._keys, self._catalog, script or Home())

    @lazy_property
    def _announcements(self) -> Announcements:
        from .announcements import Announcements  # noqa: PLC0415

        assert self._history is not None
        return Announcements(self._as_subject(), self._history)

    @lazy_property
    def _computing(self) -> Computing:
        from .call_loader import Decorated  # noqa: PLC0415
        from .computing import Computing  # noqa: PLC0415
        from .results import StoreContext  # noqa: PLC0415

        context = StoreContext(
            api=self._api,
            keys=self._keys,
            trust=self._trust,
            explainer=self._explainer,
            history=self._history,
            variants=self._variants,
            source=self.source,
            base_metadata=Metadata(
                is_optional=True,
                persist=self._persist,
                splits_floats=self._keys.scheme.has_variants,
            ),
            has_previews=self._caching.previews,
            hidden_types=tuple(self.tracking.hash_by),
        )
        decorated = Decorated(self._function, self._caching.allows, context, self._log)
        return Computing(decorated, self._lock, self._stored_ttl_s)

    # --- a call -----------------------------------------------------------------------------------

    def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Any]:
        """Return the cached result for these arguments, renewing it if it is due.

        On a miss, call the function and cache its result.
        """
        mode = switches.mode()
        if mode == switches.ONLY:
            return self._call_without_running(args, kwargs)
        return self._call_in_mode(args, kwargs, mode)

    def _call_without_running(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Procedure[Any]:
        """Return the cached result, or raise `NotCached` instead of running the function."""
        may_read_cache = switches.mode_of_block() is None  # not in `cached_off`, `cached_refresh`
        if may_read_cache:
            # Make a normal call, but raise FunctionFailed at the step that would run the function.
            with suppress(FunctionFailed):
                call = self._call_in_mode(args, kwargs, switches.ON)
                return (yield from intercepted(call, Compute, _fail_instead_of_running))

        why = yield from ignoring_bugs(self._describe_miss(args, kwargs), self.caveats)
        raise switches.not_cached_error(self.caveats.function, str(why))

    def _describe_miss(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[str]:
        """Return the reason why a call has found no result, for an error message."""
        try:
            explanation = yield from self._api.circuit_breaker.guard(self._explain(args, kwargs))
        except TierclusterError as error:
            return str(error)

        if explanation.reason == "hit":
            return "a result is stored, but this call could not use it; see the log"
        if explanation.detail:
            return escape_unprintable(f"{explanation.reason}: {explanation.detail}")
        return explanation.reason

    def _call_in_mode(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], mode: str
    ) -> Procedure[Any]:
        fallback = partial(self._finish_after_bug, args, kwargs, mode)
        return with_bug_fallback(self._call(args, kwargs, mode), self.caveats, fallback)

    def _finish_after_bug(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], mode: str, result: Just | None
    ) -> Procedure[Any]:
        """Finish a call without the cache, after an internal error of this library.

        The function runs only if ``result`` is None, which means that it has not run yet.
        """
        # The user has asked to replace the old result, so later calls must not get it.
        if mode == switches.REFRESH:
            yield from ignoring_bugs(self.invalidate(args, kwargs), self.caveats)

        listing = self._list_as_uncached("an internal error occurred; see the log")
        yield from ignoring_bugs(listing, self.caveats)

        if result is not None:
            return result.value
        return (yield from self._run_uncached(args, kwargs))

    def _call(self, args: tuple[Any, ...], kwargs: dict[str, Any], mode: str) -> Procedure[Any]:
        """Derive the key of a call, and use the cache as ``mode`` says: on, off or refresh."""
        if mode == switches.OFF:
            log_uncached_call(self._keys.name, "caching is switched off")
            return (yield from self._run_uncached(args, kwargs))

        # Skip the cache if hashing the inputs has proved slower than running the function.
        payoff = self._payoff
        if payoff.was_last_check_slow and mode == switches.ON and self._monitor.should_bypass():
            log_uncached_call(self._keys.name, "checking its inputs takes longer than running it")
            return (yield from self._monitor.time_uncached_run(self._run_uncached(args, kwargs)))

        if payoff.has_slow_keys:  # let other tasks run before hashing blocks them
            yield from yield_to_event_loop()

        started_at = monotonic()
        try:
            call = self._keys.scheme.call(args, kwargs)
        except NoKey as error:
            yield from self._report_missing_key(error, Call(args, kwargs))
            has_key = False
        else:
            payoff.has_slow_keys = call.check_s > NOTICEABLE_CHECK_S
            has_key = True
            if not call.key:  # it depends on files or URLs, which have to be read first
                completed = yield from self._try_deriving_key(complete_key(self._keys, call))
                has_key = completed is not None
                if has_key:
                    record_files(call.keyed_paths)

        if not has_key:
            return (yield from self._run_uncached(args, kwargs))

        # If another cached function is calling this one, its result depends on ours.
        outer_run = current_inheritance()
        if outer_run is not None:
            yield from self._pass_dependencies_to(outer_run, [call])

        # A refresh must try to invalidate the old result even in an outage, so it does not go
        # through the circuit breaker.
        if mode == switches.REFRESH:
            return (yield from self._recompute(call))

        value = yield from self._api.circuit_breaker.guard(self._get_or_compute(call, started_at))

        # A hit must repeat two side effects of the run: advancing the global random generators,
        # and moving the streams in the arguments. The lookup has listed them in ``scope``.
        scope = current_scope.get()
        if scope is not None:
            if scope.generator_states:
                for generator, state in scope.generator_states.items():
                    generators.restore(generator, state)
            if scope.streams_read:
                repeat_stream_reads(call, scope.streams_read)

        # If hashing the inputs was slow, reconsider whether caching this function saves time.
        if call.check_s > NOTICEABLE_CHECK_S or payoff.was_last_check_slow:
            yield from self._monitor.review_call(call, started_at, call.key)
        return value

    def _run_uncached(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Any]:
        return self._run_as_source(partial(self._function, *args, **kwargs), [(args, kwargs)])

    def _run_as_source(
        self, function: Callable[[], Any], arguments: Iterable[tuple[Any, Any]]
    ) -> Procedure[Any]:
        """Run the function uncached. Its cached callers still inherit its TTL and its tags."""
        outer_run = current_inheritance()
        if outer_run is None:
            return (yield Compute(function))

        yield from self._pass_dependencies_to(
            outer_run, [Call(args, kwargs) for args, kwargs in arguments]
        )
        value = yield Compute(function)
        outer_run.add_expiry(self.source, self._ttl_s)
        return value

    def _pass_dependencies_to(
        self, outer_run: Inheritance, calls: Sequence[Call]
    ) -> Procedure[None]:
        """Tell the cached function that makes these calls what can make their results outdated."""
        name = self._keys.name
        depends_on = self.tracking.depends_on
        if depends_on is not None and depends_on.arguments:
            reason = f"it calls {name}, whose depends_on= varies with its arguments"
            remedy = "List the same dependencies in this function's own depends_on="
            outer_run.add_hidden_input(HiddenInput(reason, remedy, f"depends_on:{name}"))

        tags = (self._keys.tags(call.args, call.kwargs) for call in calls)
        call_ids = [call.group_prefix or call.key for call in calls]
        return outer_run.read_tokens(self.source, tags, call_ids if all(call_ids) else None)

    def _get_or_compute(self, call: Call, started_at: float) -> Procedure[Any]:
        """Return the cached result of a call whose key is known, or compute it on a miss."""
        api = self._api
        deadline = api.first_read_deadline()

        # After a kept change, one request asks for the call's own key and for its kept keys.
        kept = self._trust.kept_changes
        if kept.changes:
            stored = yield from self._read_own_or_kept(call, started_at)
            if stored is not None:
                return stored.value

        # If the read misses, `claim.fetch` claims the key in the same request. That is too early
        # with ``lock=``, where another caller may get to compute, and while the function's own
        # imports may still change the key.
        claim = Claim(api, call.key)
        is_too_early_to_claim = self._lock or call.modules_to_import
        fetch: Fetch = api.fetch if is_too_early_to_claim else claim.fetch

        read: Procedure[Any]
        if self._stale_s:
            read = read_with_ttl(api, claim.encoded_key, fetch)
        else:
            read = api.lookup(claim.encoded_key, fetch)
        cached: Any = yield from api.errors.or_recompute(read, self._variants.on_unreadable_result)

        if cached is None:
            handle_miss = self._handle_miss(call, claim, kept, started_at, deadline)
            return (yield from claims.withdraw_on_error([claim], handle_miss))

        # The option ``stale=60`` keeps a result for 60 extra seconds. A call during those seconds
        # recomputes the result, while other callers still get the old one.
        is_stale = self._stale_s and cached.ttl_s <= self._stale_s
        if is_stale and switches.allows_runs():
            return (yield from self._renew_and_count(call, cached, started_at))

        # Count the hit. This repeats `_count_hit`, to save a method call on the hot path.
        if self._history is not None:
            self._history.note_hit(call)
        self._hits.add(self._catalog.keys, call.version, monotonic() - started_at, call.key)
        api.lookups.count(is_hit=True)
        self._log.hit(call)
        return cached.value

    def _renew_and_count(
        self, call: Call, stale: ResultWithTtl, started_at: float
    ) -> Procedure[Any]:
        call, outcome = yield from self._computing.renew(call, stale)
        self._count_outcome(call, outcome, started_at)

        outer_run = current_inheritance()
        if outer_run is not None and outcome.status is Status.ALREADY_CACHED:
            outer_run.add_expiry(self.source, stale.ttl_s)
        return outcome.value

    # --- keys -------------------------------------------------------------------------------------

    def key_for(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Key:
        return self._keys.key(args, kwargs)

    def _derive_call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Procedure[Call]:
        """Return the call for these arguments, with its complete key."""
        return (yield from complete_key(self._keys, self._keys.scheme.call(args, kwargs)))

    def _try_deriving_key[T](self, derivation: Procedure[T]) -> Procedure[T | None]:
        """Run the derivation of a key. Warn and return None if an input cannot be checked."""
        try:
            return (yield from derivation)
        except UncheckableInput as error:
            consequence = "the call ran without the cache"
            self._api.swallowed.note(error, consequence, self._keys.name)
            log_uncached_call(self._keys.name, str(error))
            yield from self._list_as_uncached("one of its inputs cannot be checked")
        except SerializationError as error:
            yield from self._report_missing_key(error)
        return None

    def _report_missing_key(
        self, error: SerializationError, call: Call | None = None
    ) -> Procedure[None]:
        """Warn that a call runs uncached, because no key could be derived for it.

        The reason is also stored, so that the list of cached functions can show it. In strict
        mode, ``error`` is raised instead. With ``call``, the warning names any other obstacles too.
        """
        if switches.is_strict():
            raise error
        if not switches.allows_runs():  # the call will raise `NotCached`, which gives the reason
            return

        from tiercluster.memoize.keys.obstacles import with_all_obstacles  # noqa: PLC0415

        caveat = Caveat(RUNS_UNCACHED, why_uncached(error))
        if isinstance(error, UntestedPython):
            # This affects every cached function, so warn only once for all of them.
            shared_caveats = Caveats(self.caveats.function, source=UntestedPython)
            shared_caveats.add(caveat)
            shared_caveats.log()
        elif self.caveats.is_first_mention(caveat.subject):
            scheme = self._keys.scheme
            if call is not None and isinstance(error, NoKey) and isinstance(scheme, DefaultKeys):
                complete_error = with_all_obstacles(error, scheme, call.args, call.kwargs)
                caveat = Caveat(RUNS_UNCACHED, complete_error.why)
            self.caveats.add(caveat)

        short_reason = error.brief if isinstance(error, NoKey) else "its files cannot be hashed"
        log_uncached_call(self._keys.name, short_reason)
        yield from self._list_as_uncached(short_reason)

    def _list_as_uncached(self, reason: str) -> Procedure[None]:
        """Store why the function runs without the cache, for the listings."""
        yield from self._api.circuit_breaker.guard(self._catalog.record_uncached_call(reason))

    # --- a miss -----------------------------------------------------------------------------------

    def _handle_miss(
        self, call: Call, claim: Claim, tried: KeptChanges, started_at: float, deadline: float
    ) -> Procedure[Any]:
        """After a miss, try each other key that the result may have. If all miss, compute it.

        The call has ``tried`` the keys of some kept changes already.
        """
        # If the function imports modules in its body, its result's key includes their code. The
        # lookup of a later variant has that key already.
        if call.variant == 0:
            add_imports = repeat_earlier_imports(self._keys, self._catalog, call)
            extended = yield from self._try_deriving_key(add_imports)
            if extended is not None and extended.key != call.key:
                record_files(extended.keyed_paths)
                return (yield from self._get_or_compute(extended, started_at))

        # A call has several results (variants) if it was run with different files or random seeds.
        # The read has claimed the key only if the call has no stored results at all. It has not
        # even tried with a lock, or while the key may still change.
        if not claim.is_owned:
            has_tried_to_claim = not (self._lock or call.modules_to_import)
            if not has_tried_to_claim:
                yield from self._variants.detect_variants([call])
            was_claim_refused = has_tried_to_claim and not claim.has_failed
            (choice,) = yield from self._variants.choose([call], force_search=was_claim_refused)

            if choice.cached is not None:
                # With ``stale=``, the result may be due for renewal, so read it again with its TTL.
                if self._stale_s and choice.call.variant > call.variant:
                    return (yield from self._get_or_compute(choice.call, started_at))
                self._count_hit(choice.call, started_at)
                self._api.lookups.count(is_hit=True)
                return choice.cached.value
            call = choice.call  # This has the key under which a new result is to be stored.

            # If the stored result used another random seed, try the key that also covers our seed.
            call_with_seed = self._trust.with_generator_states(call)
            if call_with_seed is not None:
                return (yield from self._get_or_compute(call_with_seed, started_at))

        # The result may be from before a kept change, or from before the project was renamed.
        if not claim.has_failed:
            for function in (yield from self._find_earlier_functions(tried)):
                read = function._derive_and_read(call, started_at, is_own_call=function is self)
                stored = yield from self._try_deriving_key(read)
                if stored is not None:
                    yield from claims.withdraw([claim])
                    return stored.value

            yield from self._announce_changes([call])

        call, outcome = yield from self._computing.compute_missing(
            call, claim, started_at, deadline
        )
        self._count_outcome(call, outcome, started_at)
        return outcome.value

    # --- statistics -------------------------------------------------------------------------------

    def _count_outcome(self, call: Call, outcome: Outcome, started_at: float) -> None:
        """Count a hit if another caller has computed the value, or else a miss."""
        if outcome.status is Status.ALREADY_CACHED:
            self._count_hit(call, started_at)
        else:
            self._count_miss(call)

    def _count_miss(self, call: Call) -> None:
        """Subtract the time for deriving a missed key from the statistic of time saved.

        This is done only if the previous key was slow, too. A quick key is not worth a report.
        """
        if self._payoff.was_last_check_slow:
            self._hits.add(self._catalog.keys, call.version, call.check_s)

    def _count_hit(self, call: Call, started_at: float) -> None:
        self._count_hits(call, [call.key], overhead_s=monotonic() - started_at)
        self._log.hit(call)

    def _count_hits(self, call: Call, keys: Iterable[Key], overhead_s: float) -> None:
        """Count hits on results with the code version of ``call``."""
        if self._history is not None:
            self._history.note_hit(call)
        self._hits.add(self._catalog.keys, call.version, overhead_s, *keys)

        # `prune` must see that the present code is in use, even if it stores no results.
        if call.kept_key is not None:
            self._hits.add(self._catalog.keys, call.kept_key.present.version, overhead_s=0.0)

    # --- refreshing -------------------------------------------------------------------------------

    def refresh(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Any]:
        """Replace the result for these arguments, and delete those of other versions."""
        fallback = partial(self._finish_after_bug, args, kwargs, switches.REFRESH)
        refresh = self._refresh(args, kwargs, switches.mode())
        return with_bug_fallback(refresh, self.caveats, fallback)

    def _refresh(self, args: tuple[Any, ...], kwargs: dict[str, Any], mode: str) -> Procedure[Any]:
        """Run the function and replace its cached result, or just delete that if caching is off."""
        if mode == switches.OFF:
            call = None
        else:
            call = yield from self._try_deriving_key(self._derive_call(args, kwargs))
        if call is None:  # the new result cannot be stored
            yield from self.invalidate(args, kwargs)
            return (yield from self._run_uncached(args, kwargs))

        # If a cached function is making this call, its result depends on the call's inputs.
        record_files(call.keyed_paths)
        outer_run = current_inheritance()
        if outer_run is not None:
            yield from self._pass_dependencies_to(outer_run, [call])

        # A default key changes with the code, so results of older code may exist under other keys.
        # A key from ``key=`` stays the same.
        return (yield from self._recompute(call, delete_other_versions=has_default_key(call)))

    def _recompute(self, call: Call, *, delete_other_versions: bool = False) -> Procedure[Any]:
        """Run the function for a refresh, and replace the call's cached result.

        Args:
            call: The call to refresh.
            delete_other_versions: Also delete the results of other versions of the code.
        """
        add_imports = repeat_earlier_imports(self._keys, self._catalog, call)
        call_with_imports = yield from self._try_deriving_key(add_imports)
        if call_with_imports is not None:
            call = call_with_imports

        may_have_other_keys = can_key_change(call)
        if delete_other_versions or may_have_other_keys:
            # Delete all keys for these arguments, except the current one. Otherwise:
            # 1. A slow caller misses, claims its key, and reads the old data.
            # 2. The data changes, and the user refreshes the call.
            # 3. The slow caller stores its outdated result, and later calls get that.
            # Overwriting or deleting a key ends the slow caller's claim. Usually it has the same
            # key as we do. But a key can depend on files or imports, which may have changed since.
            yield from self._delete_all_versions(call.group_prefix, except_key=call.key)
        else:
            yield from self._delete_kept_results([call])
        yield from self._invalidate_under_former_names(call.args, call.kwargs)

        arguments_prefix = call.group_prefix  # All keys for these arguments begin with this.
        outcome = yield from self._computing.overwrite(call)
        yield from self._delete_unreplaced([call], [outcome])

        # Another caller may have stored an outdated result first, under any key with that prefix.
        if may_have_other_keys and outcome.status is not Status.STORED:
            yield from self._delete_all_versions(arguments_prefix)
        return outcome.value

    def _delete_unreplaced(
        self, calls: Sequence[Call], outcomes: Sequence[Outcome]
    ) -> Procedure[None]:
        """After a refresh, delete the old results that it has not overwritten.

        A call's old result remains if the new one could not be stored. Its results for other input
        files (its other variants) remain in any case.
        """
        other_variant_keys = [
            key for call in calls for key in self._variants.keys_of_later_variants(call)
        ]
        unreplaced_keys = [
            call.key
            for call, outcome in zip(calls, outcomes, strict=True)
            if outcome.status is not Status.STORED
        ]

        # Other cached functions may have used the old results, and must be invalidated as well.
        # But if a cached ``report()`` itself refreshes ``price()``, that would invalidate the very
        # report that is being computed.
        call_ids = []
        if current_inheritance() is None:
            call_ids = [call.group_prefix or call.key for call in calls]

        if unreplaced_keys:
            # These calls will now miss, so use `_delete_keys`, which records why for `explain`.
            yield from self._delete_keys(unreplaced_keys + other_variant_keys, call_ids)
            return

        if other_variant_keys:
            keys = self._api.space.encode_keys(other_variant_keys)
            yield from self._api.remove_copies(keys)
            if not call_ids:  # No tag then shows this refresh to a call that began in an outage.
                keys.append(namespace_witness(self._api.space))
            delete = self._api.unconfirmed.write_or_invalidate(DeleteOp(keys))
            yield from self._api.errors.or_recompute(delete)
        if call_ids:
            invalidate_callers = self._call_tags.invalidate(self._api, call_ids)
            yield from self._api.errors.or_recompute(invalidate_callers)

    # --- deleting ---------------------------------------------------------------------------------

    def invalidate(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[bool]:
        """Delete the results of all versions for these arguments; True if there was one."""
        had_result = yield from self._delete_results(args, kwargs)
        had_former_result = yield from self._invalidate_under_former_names(args, kwargs)
        return had_result or had_former_result

    def _delete_results(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[bool]:
        """Delete the results for these arguments, and return whether there were any.

        If other cached functions have used those results, their results are invalidated too.
        """
        try:
            # With default keys, each version of the code has its own result under this prefix.
            key_prefix = self._keys.scheme.group(args, kwargs)
            if key_prefix:
                return (yield from self._delete_all_versions(key_prefix, invalidate_callers=True))

            # With ``key=``, there is only one result.
            custom_key = self._keys.key(args, kwargs)
            return (yield from self._delete_keys([custom_key], call_ids=[custom_key]))
        except NoKey as error:
            yield from self._report_missing_key(error)

            # A call without a key has no result of its own, but a cached caller may have one.
            invalidate_callers = self._call_tags.invalidate(self._api, calls=[])
            yield from self._api.errors.or_miss(invalidate_callers, fallback=None)
            return False

    def _delete_all_versions(
        self, key_prefix: str, except_key: Key = "", *, invalidate_callers: bool = False
    ) -> Procedure[bool]:
        """Delete the results of all code versions for the given `Call.group_prefix`."""
        from tiercluster.procedures import scans  # noqa: PLC0415

        delete = scans.delete_group(self._api, key_prefix, except_key)
        if invalidate_callers:
            delete = self._call_tags.invalidate_after(self._api, delete, [key_prefix])
        deleted_keys = yield from self._api.errors.or_miss(delete, fallback=[])
        yield from self._catalog.invalidate(deleted_keys)
        return bool(deleted_keys)

    def _delete_keys(self, keys: Sequence[Key], call_ids: Sequence[Key]) -> Procedure[bool]:
        """Delete these keys, record that for `explain`, and return whether any of them existed.

        The results that have used the calls in ``call_ids`` are invalidated too.
        """
        delete = DeleteOp(self._api.space.encode_keys(keys))
        yield from self._api.remove_copies(delete.keys)
        send_delete = self._api.unconfirmed.write_or_invalidate(delete)
        if call_ids:
            send_delete = self._call_tags.invalidate_after(self._api, send_delete, call_ids)
        yield from self._api.errors.or_miss(send_delete, fallback=None)

        deleted_keys = list(compress(keys, delete.found))
        yield from self._catalog.invalidate(deleted_keys)
        return bool(deleted_keys)

    def prune(self, older_than: Duration, *, is_dry: bool) -> Procedure[int]:
        """Delete the results of old versions of the function's code, and return their number.

        Args:
            older_than: How long a version must have been unused, as in ``"30d"``.
            is_dry: Only count the results, without deleting them.
        """
        from tiercluster.memoize.catalog.pruning import Pruning  # noqa: PLC0415

        min_unused_s = period("older_than", older_than)

        # Hits are reported with a delay. Send them now, or a version in use might look unused.
        yield from self._hits.report(self._api.options.timeout)

        pruning = Pruning(self._api, self._keys.prefix)
        current_version = self._keys.scheme.version()
        prune = pruning.run(min_unused_s, is_dry=is_dry, current=current_version)
        count = yield from self._api.removing_copies(prune)

        # Pruning may have deleted the description of our version. Have it stored again.
        self._catalog.forget_version()

        former_names = yield from self._former_names.find()
        moved = yield from self._read_moves()
        for former_function in (*self._as_previously_named(former_names), *moved):
            count += yield from former_function.prune(older_than, is_dry=is_dry)
        return count

    def clear(self) -> Procedure[None]:
        """Delete all results of the function, and the records that describe them in listings."""
        with self._former_names.revoking_on_failure():
            yield from self._call_tags.invalidate_after(self._api, self._clear_results(), None)
            yield from self._catalog.clear()

            former_names = yield from self._former_names.revoke_other_copies()
            for former_function in self._as_previously_named(former_names):
                yield from former_function.clear()
            for moved_function in (yield from self._read_moves()):
                yield from moved_function.clear()
        self._former_names.reset()

    def _clear_results(self) -> Procedure[int]:
        """Invalidate the function's results for all arguments, and no other keys."""
        from tiercluster.procedures import scans  # noqa: PLC0415

        # A key function can return any key, so all its results carry a tag for this purpose.
        if self._keys.own_tag is not None:
            return self._api.tags.invalidate(self._keys.own_tag)

        # A key template such as "user:{id}" gives a pattern that the keys match.
        if self._keys.pattern is not None:
            return scans.delete_selected(self._api, self._keys.pattern.selector(self._api.space))

        return scans.delete_default_keys(self._api, self._keys.prefix)

    # --- explanations and listings ----------------------------------------------------------------

    def explain(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Explanation]:
        """Say whether a call would hit, and why not. An outage is one of the possible reasons."""
        try:
            return (yield from self._explain(args, kwargs))
        except (Unavailable, DeadlineExceeded) as error:
            return self._explainer.explanation("unavailable", str(error))

    def _explain(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Explanation]:
        """Say whether a call would hit, and if not, why. Raise an error if the cache is down.

        This tries the same keys as a real call would, but never runs the function.
        """
        bypass_reason = self._why_bypassed()
        if bypass_reason is not None:
            return self._explainer.explanation("bypassed", bypass_reason)

        try:
            call = yield from self._derive_call(args, kwargs)
            call = yield from repeat_earlier_imports(self._keys, self._catalog, call)
        except (UncheckableInput, SerializationError) as error:
            return self._explainer.explanation("bypassed", why_uncached(error))

        # The latest kept changes say under which other keys the call may have a result.
        candidates = [call]
        if self._history is not None:
            yield from self._history.read()
            candidates = self._history.with_kept_keys(call)

        own_call, *kept_calls = candidates
        explanation = yield from self._explainer.explain(own_call)
        if explanation:
            return explanation

        # Each call may also have a result under the key that covers our random seed.
        for candidate in (own_call, *kept_calls):
            if candidate is not own_call:
                of_kept = yield from self._explainer.explain(candidate)
                if of_kept:
                    return of_kept
                if explanation.reason == "changed" and of_kept.reason in ("invalidated", "expired"):
                    explanation = of_kept  # The change was kept, so it is not the cause.
            for call_with_seed in self._with_seeds(call, [candidate]):
                hit = yield from self._explainer.explain(call_with_seed)
                if hit:
                    return hit

        for former_function in (yield from self._find_under_former_names()):
            hit = yield from former_function._explain(args, kwargs)
            if hit:
                return hit
        return (yield from self._with_keep_command(explanation, call))

    def _with_keep_command(self, miss: Explanation, call: Call) -> Procedure[Explanation]:
        """Add the command that keeps the function's results to the explanation of a miss."""
        if self._history is None or miss.reason != "changed" or not switches.allows_runs():
            return miss
        from tiercluster.memoize.keeping.bases import Bases  # noqa: PLC0415

        if not self._history.entry.revisions:
            return miss
        try:
            lines = yield from self._announcements.offer(call, Bases())
        except TierclusterError:  # as for a client that may only read
            return miss
        if not lines:
            return miss

        # The change is shown in comments, so that the whole text is still a command.
        comments = [f"# {line}".rstrip() for line in lines[:-1]]
        return replace(miss, keep_command="\n".join([*comments, lines[-1].strip()]))

    def _why_bypassed(self) -> str | None:
        """Return why a call would not even read the cache; None if it would."""
        mode = switches.mode_of_block() or switches.mode()
        if mode in (switches.OFF, switches.REFRESH):
            return f"caching is switched to {mode}"
        if self._monitor.should_bypass():
            return self._monitor.describe_times()
        return None

    def results(self) -> Procedure[list[CachedResult]]:
        """List the function's stored results."""
        from tiercluster.memoize.catalog.result_lists import list_results  # noqa: PLC0415

        results = yield from list_results(self._catalog, self._keys.scheme.version())
        former_names = yield from self._former_names.find()
        moved = yield from self._read_moves()
        for former in (*self._as_previously_named(former_names), *moved):
            results += yield from former.results()
        return Table(RESULT_HEADINGS, results)

    # --- earlier keys: kept changes (see `history`) and former names (see `former_names`) --------

    def _find_earlier_functions(self, tried: KeptChanges) -> Procedure[list[Self]]:
        """After a miss, return this function under each name that may have a result left to try.

        The list begins with the present name if the call has not ``tried`` all kept changes. This
        also registers a script's present name.
        """
        if self._history is None:
            return []

        has_new_keys = yield from self._history.read_after_miss(tried)
        # Kept results may also depend on a module that this process has not loaded.
        may_have_other_keys = has_new_keys or not all(
            map(is_loaded, self._history.modules_of_kept_code())
        )
        functions = [self] if may_have_other_keys else []
        if not self._stale_s:  # a result under a former name would never be renewed
            if self._history.moved_from:
                functions += yield from self._before_moves(RECHECK_S)
            former_names = yield from self._former_names.find_after_miss()
            if former_names:
                functions += self._as_previously_named(former_names)
        return functions

    def _derive_and_read(
        self, missed: Call, started_at: float, *, is_own_call: bool
    ) -> Procedure[Just | None]:
        """Look for the result of a call that has missed, under this function's name."""
        assert self._history is not None
        assert isinstance(self._keys.scheme, DefaultKeys)
        call = self._keys.scheme.in_variant(missed, 0)
        if not is_own_call:
            call = yield from self._derive_call(missed.args, missed.kwargs)
            call = yield from repeat_earlier_imports(self._keys, self._catalog, call)

        stored = yield from self._read_own_or_kept(call, started_at)
        if stored is None and call.modules_to_import:
            call = self._keys.scheme.with_imports(call, self._history.modules_of_kept_code())
            call = yield from complete_key(self._keys, call)
            record_files(call.keyed_paths)
            stored = yield from self._read_own_or_kept(call, started_at)
        return stored

    def _read_own_or_kept(self, call: Call, started_at: float) -> Procedure[Just | None]:
        """Return a call's own result, or else the nearest one that is kept for it, as a hit."""
        (candidates,) = yield from self._with_kept_keys([call])
        choice = yield from self._api.errors.or_recompute(self._variants.find_first(candidates))

        # If a stored result used another random seed, try the keys that also cover our seed.
        if choice is None and (with_seeds := self._with_seeds(call, candidates)):
            choice = yield from self._api.errors.or_recompute(self._variants.find_first(with_seeds))
        if choice is None or choice.cached is None:
            return None

        # With ``stale=``, a kept result is renewed under the call's own key.
        is_stale = self._stale_s and choice.ttl_s is not None and choice.ttl_s <= self._stale_s
        if is_stale and switches.allows_runs():
            stale = ResultWithTtl(choice.cached.value, choice.ttl_s or 0.0)
            renewed_call = call if choice.call.kept_key else choice.call
            return Just((yield from self._renew_and_count(renewed_call, stale, started_at)))

        self._count_hit(choice.call, started_at)
        self._api.lookups.count(is_hit=True)
        return choice.cached

    def _with_kept_keys(self, calls: Sequence[Call]) -> Procedure[list[list[Call]]]:
        """Return for each call the call itself, and a copy for each of its kept keys."""
        history = self._history
        assert history is not None

        # A cached caller's result must not outlive a kept change that it is built on. So it gets a
        # tag that undoing invalidates, and the changes are read only after that tag's token.
        outer_run = current_inheritance()
        if outer_run is not None and history.kept:
            tags = [list(map(tag_of_kept_results, history.prefixes))]
            yield from outer_run.read_tokens(self.source, tags, calls=[])
            yield from history.read_if_older(0.0)
        else:
            # A worker process cannot tell whether a cached function is waiting for its answer.
            yield from history.read_if_older(0.0 if _is_worker_process() else RECHECK_S)
            if outer_run is not None and history.kept:  # that read has found the first one
                return (yield from self._with_kept_keys(calls))
        return [history.with_kept_keys(call) for call in calls]

    def _with_seeds(self, call: Call, missed: Sequence[Call]) -> list[Call]:
        """Return keys that cover our random seed, for those that have missed because of a seed."""
        calls_with_seeds = []
        for candidate in missed:
            with_seed = self._trust.with_generator_states(call, candidate)
            if with_seed is not None and self._history and candidate.kept_key:
                with_seed = self._history.keys.with_earlier_code(with_seed, candidate.kept_key)
            if with_seed is not None:
                calls_with_seeds.append(with_seed)
        return calls_with_seeds

    def _delete_kept_results(self, calls: Sequence[Call]) -> Procedure[None]:
        """Before a refresh, delete the kept results, which would return if new ones were lost."""
        history = self._history
        if history is None:
            return
        yield from self._api.errors.or_miss(history.read(), fallback=None)

        kept_calls = [kept for call in calls for kept in history.with_kept_keys(call)[1:]]
        keys = [
            key
            for kept in kept_calls
            for key in (kept.key, *self._variants.keys_of_later_variants(kept))
        ]
        for chunk in claims.in_chunks(keys):
            yield from self._api.errors.or_miss(self._api.delete_many(chunk), fallback=0)

    def _announce_changes(self, missed: Sequence[Call]) -> Procedure[None]:
        """Warn if a change makes calls run again, so that the user can stop a costly run."""
        if not switches.allows_runs():
            return

        # An upgrade or a new secret is announced at any cost, since nobody has edited anything.
        refusals = self._trust.explain_refusals(missed)
        is_announced = False
        if self._history is not None:  # A function with ``key=`` has none.
            self._history.note_miss(missed[0])
            if switches.is_guarded():
                with suppress(Unavailable, DeadlineExceeded):  # An outage stops no program.
                    yield from self._announcements.guard(missed, refusals)
        if self._history is not None and self._history.entry.revisions:
            is_upgrade = any(refusal.is_upgrade for refusal in refusals)
            is_announced = yield from self._announcements.warn(missed[0], at_any_cost=is_upgrade)

        for refusal in refusals:
            if not (refusal.is_upgrade and is_announced):
                self.caveats.add(refusal.caveat)
        self.caveats.log()

    @property
    def catalog(self) -> Catalog:
        return self._catalog

    def find_subjects(self) -> Procedure[list[Subject]]:
        """Return what `outdated` reviews: the function under each name of its script's project."""
        if self._history is None:
            return []
        names = [] if self._stale_s else (yield from self._former_names.find())
        return [function._as_subject() for function in (self, *self._as_previously_named(names))]

    def _as_subject(self) -> Subject:
        scheme = self._keys.scheme
        assert self._history is not None
        assert isinstance(scheme, DefaultKeys)
        return Subject(self._catalog, scheme, self._history.keys, self._trust, not self._stale_s)

    def _before_moves(self, max_age_s: float | None = None) -> Procedure[list[Self]]:
        """Return this function under each name that it had before a kept move.

        With ``max_age_s``, this includes the names before those, whose entries may be that old.
        """
        history = self._history
        assert history is not None
        functions = []
        for prefix in history.moved_from:
            if prefix in history.prefixes:  # It was moved there and back.
                continue
            if prefix not in self._by_former_name:
                moved = type(self)(
                    self._client_api,
                    self._function,
                    self._caching,
                    self._hits,
                    self.caveats,
                    prefix,
                )
                assert moved._history is not None
                moved._history.follow(history)
                self._by_former_name[prefix] = moved

            moved = self._by_former_name[prefix]
            functions.append(moved)
            if max_age_s is not None and moved._history is not None:
                yield from moved._history.read_if_older(max_age_s)
                functions += yield from moved._before_moves(max_age_s)
        return functions

    def _read_moves(self) -> Procedure[list[Self]]:
        """Return this function under its names before the last move, as they are kept right now."""
        if self._history is None:
            return []
        yield from self._api.errors.or_miss(self._history.read(), fallback=None)
        return (yield from self._before_moves())

    def _as_previously_named(self, names: Sequence[Home]) -> list[Self]:
        """Return this function as it was under each former name, only for reads and deletes."""
        for name in names:
            if name not in self._by_former_name:
                caching = replace(self._caching, home=name)
                self._by_former_name[name] = type(self)(
                    self._client_api, self._function, caching, self._hits, self.caveats
                )
        return [self._by_former_name[name] for name in names]

    def _find_under_former_names(self) -> Procedure[list[Self]]:
        """Return this function under each former name from which a call may take its result."""
        if self._stale_s:  # a result under a former name would never be renewed
            return []
        names = yield from self._former_names.find()
        return self._as_previously_named(names) + (yield from self._read_moves())

    def _invalidate_under_former_names(
        self, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Procedure[bool]:
        """Make sure that no copy of a script, and no moved function, finds an old result."""
        names = yield from self._api.errors.or_miss(
            self._former_names.revoke_other_copies(), fallback=[]
        )
        had_result = False
        moved = yield from self._read_moves()
        for former in (*self._as_previously_named(names), *moved):
            had_result |= yield from former.invalidate(tuple(args), dict(kwargs))
        return had_result


class UncachedCalls:
    """Replaces `CachedCalls` for a function that is never cached. Operations raise `NoKey`."""

    tracking = Tracking()
    source = None

    def __init__(self, function: Callable[..., Any], reason: str) -> None:
        self._name = getattr(function, "__qualname__", type(function).__qualname__)
        self.reason = reason
        self.caveats = Caveats(self._name, self._name)

    def _refuse(self, *arguments: object, **options: object) -> NoReturn:
        raise NoKey(self._name, self.reason)

    key_for = invalidate = explain = results = prune = clear = _refuse


def _inputs_to_track(api: Api, function: Callable[..., Any], caching: Caching) -> Tracking:
    """Combine the decorator's and the project's options for which inputs belong in the key."""
    tracking = tracking_of(
        function,
        ignore=caching.ignore,
        hash_by=caching.hash_by,
        depends_on=caching.depends_on,
        untracked=caching.untracked,
        version=caching.version,
    )
    if caching.key is not None:
        return tracking
    return with_project_options(tracking, api.options.untracked, api.options.hash_by)


def _is_worker_process() -> bool:
    multiprocessing = sys.modules.get("multiprocessing.process")
    return multiprocessing is not None and multiprocessing.parent_process() is not None


def _fail_instead_of_running(step: Compute) -> Procedure[Any]:
    """Act as if the function had raised, so that the call gives up its claims."""
    if type(step) is Compute:  # subclasses are this library's own work on files
        raise FunctionFailed
    return (yield step)


def why_uncached(error: TierclusterError) -> str:
    return error.why if isinstance(error, NoKey) else str(error)
