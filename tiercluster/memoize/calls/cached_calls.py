"""What a call of a cached function does, as procedures that both clients run.

    hit, fresh ------------> return the result
    hit, past its TTL -----> ask for the lock --granted--> recompute, store, return the new result
                                    '--another caller holds it--> return the cached result
    miss ------------------> the read has claimed the key; compute, store if the claim is intact

A result outlives its TTL only by the seconds of the ``stale`` option.

With ``lock``, a miss first goes through `single_flight`, so that only one caller computes.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress
from math import inf
from typing import Any, NamedTuple, NoReturn, Self, TypedDict, TypeVar

from tiercluster.calls import scans
from tiercluster.calls.api import Api, Fetch
from tiercluster.common.clock import monotonic
from tiercluster.common.stopwatch import Stopwatch
from tiercluster.common.units import Duration
from tiercluster.errors import SerializationError, TierclusterError
from tiercluster.memoize import switches
from tiercluster.memoize.bugs import FunctionFailed, call_user_code, nothing, shielded
from tiercluster.memoize.catalog.hits import Hits
from tiercluster.memoize.catalog.pruning import Pruning
from tiercluster.memoize.catalog.reports import (
    RESULT_HEADINGS,
    CachedResult,
    Explanation,
    Table,
    escape_unprintable,
)
from tiercluster.memoize.caveats import Caveat, Caveats
from tiercluster.memoize.code.origins import innermost
from tiercluster.memoize.code.projects import Home
from tiercluster.memoize.hashing.fingerprints import HashBy
from tiercluster.memoize.inputs.depends_on import Dependency, UncheckableInput
from tiercluster.memoize.inputs.watching import record_files
from tiercluster.memoize.keys.default_keys import Call, ImportedLate, NoKey, tracking_of
from tiercluster.memoize.keys.function_keys import FunctionKeys, KeyMaker, Version
from tiercluster.memoize.keys.trust import Trust
from tiercluster.memoize.pickles.result_codec import api_for_results
from tiercluster.memoize.reach.reach import Tracking
from tiercluster.operations.operations import DeleteOp, GetOp
from tiercluster.operations.steps import Compute, Just, Procedure, intercepted, with_one_timeout
from tiercluster.values.keys import Key
from tiercluster.values.numbers import period
from tiercluster.values.serialization import (
    DEFAULT,
    TTL,
    Default,
    Metadata,
    Serializer,
    SerializerName,
    checked_persist,
)

from . import claims
from .claims import Claim
from .costly_misses import CostlyMisses
from .explanations import Explainer
from .former_homes import FormerHomes
from .payoff import NOTICEABLE_CHECK_S
from .results import Computed, Load, Results
from .runs import Run, begin_run, complete_key, repeat_earlier_imports, yield_to_event_loop
from .single_flight import (
    RENEWED_LOCK,
    Fate,
    Outcome,
    Turn,
    first_read_deadline,
    load_missing,
    mark_failure,
    single_flight_lock,
)
from .stepping_aside import ASYNC, Referee, note_download, payoff_of
from .variants import Variants

T = TypeVar("T")


_misses = logging.getLogger("tiercluster.misses")


def function_and_ttl(first: Any, ttl: TTL | Default) -> tuple[Any, TTL | Default]:
    """Interpret the first argument of `cached`, as in ``@cached`` or ``@cached(60)``.

    Returns:
        The function (None in the second form), and the TTL.

    Raises:
        TypeError: The TTL was given twice.
    """
    if callable(first) or isinstance(first, classmethod):
        return first, ttl
    if first is not DEFAULT and ttl is not DEFAULT:
        raise TypeError("cached() got multiple values for argument 'ttl'")
    return None, ttl if first is DEFAULT else first


class CommonOptions(TypedDict, total=False):
    """The options of both decorators that cannot be given by position."""

    ignore: Sequence[str]
    hash_by: HashBy | None
    depends_on: Sequence[Dependency]
    untracked: Sequence[str]
    watch: bool
    version: Version
    serializer: SerializerName | Serializer | None
    previews: bool
    cache_none: bool
    unless: Callable[[Any], bool] | None
    tags: Sequence[str]
    persist: bool | None


class KeywordOptions(CommonOptions, total=False):
    """The options of `Client.cached` that cannot be given by position."""

    lock: bool | Duration | None
    stale: Duration


class CachedOptions(KeywordOptions, total=False):
    """All options of `Client.cached`."""

    ttl: TTL | Default
    key: KeyMaker


class BatchedOptions(CommonOptions, total=False):
    """All options of `Client.batched`."""

    ttl: TTL | Default
    key: KeyMaker
    batch_size: int
    progress: bool
    split: Sequence[str]
    shared: Sequence[str]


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
        """Whether the ``cache_none`` and ``unless`` options allow this result to be cached."""
        if value is None and not self.cache_none:
            return False
        return self.unless is None or not call_user_code(bool, call_user_code(self.unless, value))


class AgedResult(NamedTuple):
    """A cached result, and the time until it expires."""

    value: Any
    left_s: float


class CachedCalls:
    """The operations of one decorated function: call, refresh, invalidate, explain and so on.

    `CachedFunction` and `AsyncCachedFunction` run the procedures that these return.

    Attributes:
        tracking: The options that say which inputs belong in the key.
        caveats: The function's warnings, which the caller must log after each operation.
    """

    def __init__(
        self,
        api: Api,
        function: Callable[..., Any],
        caching: Caching,
        hits: Hits | None = None,
        caveats: Caveats | None = None,
    ) -> None:
        """Check the options, so that a mistake raises at decoration and not in the first call."""
        self._client_api = api
        api = api if caching.serializer is None else api.with_serializer(caching.serializer)
        self._function = function
        self._caching = caching
        self._ttl_s = api.ttl_of(caching.ttl)
        self._stale_s = period("stale", caching.stale_s)
        self._lock = single_flight_lock(caching.lock)
        persist = checked_persist(caching.persist)
        self._persist = api.options.persist if persist is None else persist
        self.tracking = tracking_of(
            function, caching.ignore, caching.hash_by, caching.depends_on, caching.untracked
        )
        self._keys = FunctionKeys(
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
        )
        api = api_for_results(api, self._keys.caveats)
        trust = Trust(api, self._keys)
        api = api.with_trace_check(trust)
        if api.store.directory is None and api.options.disk_cache is None:
            api.on_download = partial(note_download, self._keys.caveats)
        self._api = api
        self._explainer = Explainer(api, self._keys, trust)
        self._hits = hits or Hits()
        self._catalog = self._explainer.catalog
        self.caveats = self._keys.caveats
        home = caching.home if caching.key is None else None
        self._homes = FormerHomes(api, self._keys, self._catalog, home or Home())
        self._former: dict[Home, Self] = {}
        kept_for = self._kept_for()
        options = self._catalog.keys, kept_for, caching.key is None, *self.tracking.hash_by
        self._payoff = payoff_of(innermost(function), *options)
        self._referee = Referee(api, self._keys, self._catalog, self._payoff, kept_for)
        self._variants = Variants(api, self._keys)
        results = Results(
            api=api,
            keys=self._keys,
            trust=trust,
            explainer=self._explainer,
            variants=self._variants,
            given=Metadata(is_optional=True, persist=self._persist),
            hashed=tuple(self.tracking.hash_by) if caching.previews else None,
        )
        misses = CostlyMisses(self._explainer, self.caveats)
        self._decorated = Decorated(function, caching, results, misses)

    def _kept_for(self) -> str:
        """Return why the function must stay cached even if that is slower; empty if it need not."""
        functions = self._function, innermost(self._function)
        reasons = {
            "of persist=": self._persist,
            "of lock=": self._lock is not None,
            "of its TTL": self._ttl_s is not None,
            ASYNC: any(map(inspect.iscoroutinefunction, functions)),
        }
        return next(filter(reasons.get, reasons), "")

    def _at(self, search: Procedure[list[Home]]) -> Procedure[list[Self]]:
        """Return this function under each former home that is found, only for reads and deletes."""
        homes = yield from search
        for home in homes:
            if home not in self._former:
                caching = replace(self._caching, home=home)
                self._former[home] = type(self)(
                    self._client_api, self._function, caching, self._hits, self.caveats
                )
        return [self._former[home] for home in homes]

    def _invalidate_former(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Procedure[bool]:
        was_there = False
        for former in (yield from self._at(self._api.or_miss(self._homes.revoke_others(), []))):
            was_there |= yield from former.invalidate(tuple(args), dict(kwargs))
        return was_there

    def _former_to_read(self, search: Procedure[list[Home]]) -> Procedure[list[Self]]:
        # With ``stale``, a result may be due, and would never be renewed there.
        return [] if self._stale_s else (yield from self._at(search))

    def key_for(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Key:
        return self._keys.key(args, kwargs)

    def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Any]:
        """Return the cached result for these arguments, renewing it if it is due.

        On a miss, call the function and cache its result.
        """
        mode = switches.mode()
        if mode == switches.ONLY:
            return self._without_run(args, kwargs)
        return self._in_mode(args, kwargs, mode)

    def _without_run(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Any]:
        """Make an ordinary call, but raise `NotCached` wherever that would run the function."""
        if not switches.mode_of_block():
            with suppress(FunctionFailed):
                call = self._in_mode(args, kwargs, switches.ON)
                return (yield from intercepted(call, Compute, _fail_run))
        why = yield from shielded(self._why_missed(args, kwargs), self.caveats, nothing)
        raise switches.refusal(self.caveats.function, why)

    def _why_missed(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[str]:
        try:
            told = yield from self._api.gate.guarded(self.explain(args, kwargs))
        except TierclusterError as error:
            return str(error)
        if told:
            return "a result is stored, but this call could not use it; see the log"
        return escape_unprintable(": ".join(filter(None, (told.reason, told.detail))))

    def _in_mode(self, args: tuple[Any, ...], kwargs: dict[str, Any], mode: str) -> Procedure[Any]:
        fallback = partial(self._after_bug, args, kwargs, mode)
        return shielded(self._call(args, kwargs, mode), self.caveats, fallback)

    def _after_bug(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], mode: str, result: Just | None
    ) -> Procedure[Any]:
        """Finish a call without the cache, after an internal error of this library.

        The function runs only if ``result`` is None, which means that it has not run yet. A refresh
        first invalidates the old result.
        """
        if mode == switches.REFRESH:  # the old result must not stay
            yield from shielded(self.invalidate(args, kwargs), self.caveats, nothing)
        if result is not None:
            return result.value
        return (yield from self._plain(args, kwargs))

    def _call(self, args: tuple[Any, ...], kwargs: dict[str, Any], mode: str) -> Procedure[Any]:
        payoff = self._payoff
        if payoff.is_alert and mode == switches.ON and self._referee.is_aside():
            return (yield from self._referee.uncached(self._plain(args, kwargs)))
        if mode != switches.OFF:
            if payoff.has_slow_keys:
                yield from yield_to_event_loop()
            began = monotonic()
            try:
                call = self._keys.scheme.call(args, kwargs)
            except NoKey as error:
                yield from self._go_without_key(error)
            else:
                payoff.has_slow_keys = call.check_s > NOTICEABLE_CHECK_S
                if call.key or (yield from self._can_complete(call)):
                    if mode == switches.REFRESH:  # an invalidation, which no gate may hold back
                        return (yield from self._recompute(call))
                    value = yield from self._api.gate.guarded(self._cached(call, began))
                    if call.check_s > NOTICEABLE_CHECK_S or payoff.is_alert:
                        yield from self._referee.review(call, began, call.key)
                    return value
        return (yield from self._plain(args, kwargs))

    def _plain(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Any]:
        return (yield Compute(partial(self._function, *args, **kwargs)))

    def _go_without_key(self, error: SerializationError) -> Procedure[None]:
        """Warn that a call runs uncached because it has no key, and record why for listings.

        If `switches.is_strict` is true, raise ``error`` instead.
        """
        if switches.is_strict():
            raise error
        if not switches.allows_runs():  # the refusal gives the reason
            return
        self.caveats.add(Caveat("runs without the cache: {}", why_uncached(error)))
        brief = error.brief if isinstance(error, NoKey) else "its files have no key"
        yield from self._api.gate.guarded(self._catalog.record_uncached_call(brief))

    def _can_complete(self, call: Call) -> Procedure[bool]:
        """Add the files and URLs to the key; False if one cannot be checked."""
        if (yield from self._if_checkable(complete_key(self._keys, call))) is None:
            return False
        record_files(call.keyed_paths)
        return True

    def _if_checkable(self, derivation: Procedure[T]) -> Procedure[T | None]:
        """Run the derivation of a key. Warn and return None if an input cannot be checked."""
        try:
            return (yield from derivation)
        except UncheckableInput as error:
            consequence = "the call cannot be cached; try passing the content"
            self._api.swallowed.note(error, consequence, self._keys.name)
        except SerializationError as error:
            yield from self._go_without_key(error)
        return None

    def _derived_call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Procedure[Call]:
        return (yield from complete_key(self._keys, self._keys.scheme.call(args, kwargs)))

    def _cached(self, call: Call, began: float) -> Procedure[Any]:
        api = self._api
        deadline = first_read_deadline(api)
        claim = Claim(api, call.key)
        encoded_key = claim.encoded_key
        # The read does not claim the key if there is a lock, since another caller may compute, nor
        # if pending imports may still change the key.
        fetch = api.fetch if self._lock or call.awaited_modules else claim.fetch
        read = self._read_with_age if self._stale_s else api.lookup
        reading: Procedure[Any] = read(encoded_key, fetch)
        found = yield from api.or_recompute(reading, self._variants.note_unreadable)
        if found is not None:
            if self._stale_s and found.left_s <= self._stale_s and switches.allows_runs():
                loader = self._loader(call)
                return self._counted(loader, began, (yield from self._renew(found, loader)))
            self._hits.add(self._catalog.keys, call.version, monotonic() - began, call.key)
            return found.value
        missed = self._missed(call, claim, began, deadline)
        return (yield from claims.withdrawn_on_error([claim], missed))

    def _missed(self, call: Call, claim: Claim, began: float, deadline: float) -> Procedure[Any]:
        """Handle a miss: look for the result under other keys, or else compute it.

        First import the modules that an earlier run of this call imported, which may change the
        key. Then try the call's variants, the results that were stored for other files or
        environments.
        """
        if not call.variant:
            fuller = yield from self._if_checkable(self._with_imports(call))
            if fuller is not None and fuller.key != call.key:
                record_files(fuller.keyed_paths)
                return (yield from self._cached(fuller, began))
        if not claim.is_own:  # a read gets its claim only if the call has no variant at all
            is_refused = not claim.has_failed
            if self._lock or call.awaited_modules:  # the read has not asked for a claim
                is_refused = False
                yield from self._variants.probe([call])
            ((chosen, found),) = yield from self._variants.choose([call], always=is_refused)
            if found and self._stale_s and chosen.variant > call.variant:
                return (yield from self._cached(chosen, began))  # which also reads its age
            if found:
                self._hits.add(self._catalog.keys, call.version, monotonic() - began, chosen.key)
                return found.value
            call = chosen
        for former in (yield from self._former_to_read(self._homes.after_miss())):
            if found := (yield from self._if_checkable(former._stored(call, began))):
                yield from claims.withdraw([claim])
                return found.value
        yield from self._log_miss(call)
        loader = self._loader(call, claim if claim.is_own else None)
        # A holder that may not run would fail, and so make all waiting callers compute.
        lock = self._lock if self._lock and switches.allows_runs() else None
        return self._counted(loader, began, (yield from load_missing(loader, lock, deadline)))

    def _stored(self, like: Call, began: float) -> Procedure[Just | None]:
        """Read the result for the arguments of another call, without claiming its key."""
        call = yield from self._derived_call(like.args, like.kwargs)
        call = yield from self._with_imports(call)
        ((call, found),) = yield from self._variants.choose([call], always=True)
        if found:
            self._hits.add(self._catalog.keys, call.version, monotonic() - began, call.key)
        return found

    def _with_imports(self, call: Call) -> Procedure[Call]:
        return repeat_earlier_imports(self._keys, self._catalog, call)

    def _log_miss(self, call: Call) -> Procedure[None]:
        """Log the reason for a miss, if the logger ``tiercluster.misses`` is enabled.

        The root logger's level does not turn this on, because it takes several requests.
        """
        if _misses.level and _misses.isEnabledFor(logging.INFO):
            with suppress(TierclusterError):
                _misses.info("%s", (yield from with_one_timeout(self._explainer.miss(call))))

    def _counted(self, loader: CallLoader, began: float, outcome: Outcome) -> Any:
        """Count a hit if another caller computed the value, or else a miss. Return the value."""
        call = loader.call
        if outcome.fate is Fate.FOUND:
            self._hits.add(self._catalog.keys, call.version, monotonic() - began, call.key)
        else:
            self._count_miss(call)
        return outcome.value

    def _count_miss(self, call: Call) -> None:
        """Subtract the time for deriving a missed key from the statistic of time saved.

        This is done only if the previous key was slow, too. A quick key is not worth a report.
        """
        if self._payoff.is_alert:
            self._hits.add(self._catalog.keys, call.version, call.check_s)

    def _read_with_age(self, encoded_key: bytes, fetch: Fetch) -> Procedure[AgedResult | None]:
        """Read a result with its remaining TTL; None on a miss."""
        read = GetOp((encoded_key,), meta=True)
        yield from fetch(read)
        found = read.found(0)
        if found is None:
            return None
        value = self._api.values.decode(found.data, found.flags, encoded_key)
        return AgedResult(value, left_s=inf if found.ttl is None else found.ttl)

    def _renew(self, aged: AgedResult, loader: CallLoader) -> Procedure[Outcome]:
        """Recompute a result that is due, unless another caller is doing so or has just done so.

        Never waits for the lock: without it, the cached result is returned.

        If the function raises, the lock is left to expire. Other callers keep getting the cached
        result until then, instead of each running a function that is failing.
        """
        lock = self._lock or RENEWED_LOCK
        hold, turn = lock.attempt(self._api, loader.encoded_key)
        encoded_key = self._api.space.encode_key(loader.call.key)
        try:
            asked = hold.acquire()
            if not (yield from self._api.best_effort(asked, 0, "the cached value was returned")):
                return Outcome(aged.value, Fate.FOUND)
            again = self._read_with_age(encoded_key, self._api.fetch)
            now = yield from self._api.or_recompute(again)
            if now is not None and now.left_s > aged.left_s:
                outcome = Outcome(now.value, Fate.FOUND)
            else:
                outcome = yield from loader.load(turn)
            with suppress(TierclusterError):  # the background thread retries the release
                yield from hold.release()
            return outcome
        except Exception:
            hold.let_expire()
            # Without a failure marker, callers that miss after the result has expired would wait
            # for this lock, although nobody is computing.
            if self._lock:
                with suppress(TierclusterError):
                    yield from mark_failure(self._api, loader.encoded_key, hold, lock.ttl_s)
            raise
        except BaseException:  # cancelled: nothing is wrong with the function
            hold.give_up()
            raise

    def _loader(
        self, call: Call, claim: Claim | None = None, mode: str = switches.ON
    ) -> CallLoader:
        ttl_s = self._ttl_s
        if ttl_s is not None and ttl_s > 0:
            ttl_s += self._stale_s
        return CallLoader(self._decorated, call, ttl_s, claim, mode)

    def _recompute(self, call: Call, *, deletes_group: bool = False) -> Procedure[Any]:
        """Replace a call's result; with ``deletes_group``, also delete those of other versions."""
        call = (yield from self._if_checkable(self._with_imports(call))) or call
        # An older run may hold a claim under another key, and move it to ours.
        may_move = call.group and (call.looks_outside or call.awaited_modules)
        if deletes_group or may_move:
            yield from self._delete_group(call.group, call.key)
        yield from self._invalidate_former(call.args, call.kwargs)
        outcome = yield from self._loader(call, mode=switches.REFRESH).load(Turn())
        yield from self._delete_unreplaced([call], [outcome])
        if may_move and outcome.fate is not Fate.STORED:
            # An older run that shared our claim may have moved it, and stored under another key.
            yield from self._delete_group(call.group)
        return outcome.value

    def _delete_unreplaced(
        self, calls: Sequence[Call], outcomes: Sequence[Outcome]
    ) -> Procedure[None]:
        """Delete the stored results of these calls that a refresh has not overwritten.

        These are the variants for other files or environments, and the results whose replacement
        was not stored. They may come from a call that began before this one, and so be older.
        """
        others = [key for call in calls for key in self._variants.later_keys(call)]
        pairs = zip(calls, outcomes, strict=True)
        if keys := [call.key for call, outcome in pairs if outcome.fate is not Fate.STORED]:
            yield from self._delete(keys + others)
        elif others:
            yield from self._api.or_recompute(self._api.delete_many(others))

    def refresh(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Any]:
        """Replace the result for these arguments, and delete those of other versions."""
        fallback = partial(self._after_bug, args, kwargs, switches.REFRESH)
        return shielded(self._refresh(args, kwargs, switches.mode()), self.caveats, fallback)

    def _refresh(self, args: tuple[Any, ...], kwargs: dict[str, Any], mode: str) -> Procedure[Any]:
        call = None  # it is derived only once: the function may mutate its arguments
        if mode != switches.OFF:
            call = yield from self._if_checkable(self._derived_call(args, kwargs))
        if call is None:
            yield from self.invalidate(args, kwargs)
            return (yield from self._plain(args, kwargs))
        record_files(call.keyed_paths)
        return (yield from self._recompute(call, deletes_group=bool(call.group)))

    def invalidate(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[bool]:
        """Delete the results of all versions for these arguments; True if there was one."""
        was_there = yield from self._invalidate(args, kwargs)
        return (yield from self._invalidate_former(args, kwargs)) or was_there

    def _invalidate(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[bool]:
        try:
            if group := self._keys.scheme.group(args, kwargs):
                return (yield from self._delete_group(group))
            return (yield from self._delete([self._keys.key(args, kwargs)]))
        except NoKey as error:  # so it has no result either
            yield from self._go_without_key(error)
            return False

    def _delete_group(self, group: str, kept: Key = "") -> Procedure[bool]:
        deleted = yield from self._api.or_miss(scans.delete_group(self._api, group, kept), [])
        yield from self._catalog.invalidate(deleted)
        return bool(deleted)

    def _delete(self, keys: Sequence[Key]) -> Procedure[bool]:
        delete = DeleteOp(self._api.space.encode_keys(keys))
        yield from self._api.or_miss(self._api.unconfirmed.invalidating(delete), None)
        yield from self._catalog.invalidate(list(compress(keys, delete.found)))
        return any(delete.found)

    def explain(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Explanation]:
        if why := self._why_bypassed():
            return self._explainer.said("bypassed", why)
        try:
            call = yield from self._with_imports((yield from self._derived_call(args, kwargs)))
        except (UncheckableInput, SerializationError) as error:
            return self._explainer.said("bypassed", why_uncached(error))
        if not (told := (yield from self._explainer.explain(call))):
            for former in (yield from self._former_to_read(self._homes.current())):
                if hit := (yield from former.explain(args, kwargs)):
                    return hit
        return told

    def _why_bypassed(self) -> str:
        mode = switches.mode_of_block() or switches.mode()
        if mode in (switches.OFF, switches.REFRESH):
            return f"caching is switched to {mode}"
        return self._referee.times() if self._referee.is_aside() else ""

    def results(self) -> Procedure[list[CachedResult]]:
        found = yield from self._catalog.list_results(self._keys.scheme.version())
        for former in (yield from self._at(self._homes.current())):
            found += yield from former.results()
        return Table(RESULT_HEADINGS, found)

    def prune(self, older_than: Duration, *, is_dry: bool) -> Procedure[int]:
        unused_s = period("older_than", older_than)
        yield from self._hits.report(self._api.options.timeout)
        pruning = Pruning(self._api, self._keys.prefix)
        count = yield from pruning.run(unused_s, is_dry=is_dry, current=self._keys.scheme.version())
        self._catalog.forget_version()
        for former in (yield from self._at(self._homes.current())):
            count += yield from former.prune(older_than, is_dry=is_dry)
        return count

    def clear(self) -> Procedure[None]:
        with self._homes.revoking_on_failure():
            yield from self._clear_results()
            yield from self._catalog.clear()
            for former in (yield from self._at(self._homes.revoke_others())):
                yield from former.clear()
        self._homes.after_clear()

    def _clear_results(self) -> Procedure[int]:
        """Invalidate the results and claims for all arguments, and no other keys.

        They are found by a shared tag, by the pattern of the key template, or by the prefix of the
        default keys.
        """
        if self._keys.own_tag is not None:
            return self._api.tags.invalidate(self._keys.own_tag)
        if self._keys.pattern is not None:
            return scans.delete_selected(self._api, self._keys.pattern.selector(self._api.space))
        return scans.delete_prefix(self._api, self._keys.prefix + "{")


class UncachedCalls:
    """Replaces `CachedCalls` for a function that is never cached. Operations raise `NoKey`."""

    tracking = Tracking()

    def __init__(self, function: Callable[..., Any], reason: str) -> None:
        self._name = getattr(function, "__qualname__", type(function).__qualname__)
        self.reason = reason
        self.caveats = Caveats(self._name, self._name)

    def _refuse(self, *arguments: object, **options: object) -> NoReturn:
        raise NoKey(self._name, self.reason)

    key_for = invalidate = explain = results = prune = clear = _refuse


class Decorated(NamedTuple):
    """The objects that all calls of one cached function share."""

    function: Callable[..., Any]
    caching: Caching
    results: Results
    misses: CostlyMisses


class CallLoader:
    """The `Loader` for one call, which runs the function and stores its result.

    The result is stored only if the key still describes what the function has read. Otherwise later
    calls would get a result of other inputs.

    Args:
        decorated: The function and its shared objects.
        call: The call that has missed.
        ttl_s: The TTL of the result.
        claim: The claim that the missed read has made on the key, if any.
        mode: `switches.REFRESH` if the user has asked for a new result, or else `switches.ON`.
    """

    def __init__(
        self, decorated: Decorated, call: Call, ttl_s: float | None, claim: Claim | None, mode: str
    ) -> None:
        self.api = decorated.results.api
        self._keys = decorated.results.keys
        self._catalog = decorated.results.explainer.catalog
        self.call = call
        self._decorated = decorated
        self._ttl_s = ttl_s
        self._claim = claim
        self._mode = mode

    @property
    def encoded_key(self) -> bytes:
        """The key of the call's first variant, so that callers of all variants share one lock."""
        first = self._keys.scheme.in_variant(self.call, 0)
        return self.api.space.encode_key(first.key)

    def read(self) -> Procedure[Just | None]:
        variants = self._decorated.results.variants
        if not self._keys.scheme.has_variants:
            lookup = self.api.lookup(self.api.space.encode_key(self.call.key))
            if found := (yield from self.api.or_recompute(lookup, variants.note_unreadable)):
                return found
        (choice,) = yield from variants.choose([self.call], always=True)
        self.call = choice.call
        return choice.found

    def load(self, turn: Turn) -> Procedure[Outcome]:
        has_moved = turn.hold is not None and (yield from self._follow_key())
        if has_moved and (found := (yield from self.read())) is not None:
            return Outcome(found.value, Fate.FOUND)

        def compute(prepared: Sequence[Metadata | None]) -> Procedure[list[Computed | Outcome]]:
            return [(yield from self._compute(turn, prepared[0]))]

        claimed = [self._claim] if self._claim else []
        load = Load(self._decorated.results, [self.call], turn, self._ttl_s, claimed, self._mode)
        (outcome,) = yield from load.run(compute)
        return outcome

    def can_prepare(self) -> Procedure[bool]:
        # In an exclusive turn, the claim would replace a newer result.
        return Load(self._decorated.results, [self.call], Turn(), self._ttl_s).can_prepare()

    def _follow_key(self) -> Procedure[bool]:
        """Derive the key again after a wait for the lock, and return whether it has changed.

        If the lock's holder has written an input file or imported a module, its result is under
        another key.
        """
        keys = self._keys
        old = self.call
        if not (old.looks_outside or old.awaited_modules):
            return False
        try:
            call = yield from complete_key(keys, keys.scheme.call(old.args, old.kwargs))
            call = yield from repeat_earlier_imports(keys, self._catalog, call)
        except (UncheckableInput, SerializationError):
            return False
        call = keys.scheme.in_variant(call, old.variant)
        if call.key == old.key:
            return False
        self.call = call
        return True

    def _compute(self, turn: Turn, metadata: Metadata | None) -> Procedure[Computed | Outcome]:
        decorated = self._decorated
        call = self.call
        # Another thread or task may have mutated an argument since the key was derived. For a
        # default key, `Run.check_inputs` finds that; but a wait for the lock leaves time to undo
        # it, too.
        is_checked_later = bool(call.group) and turn.hold is None
        is_unchanged = is_checked_later or self._keys.scheme.is_unchanged(call)
        run = begin_run(self._keys, call)
        function = partial(decorated.function, *call.args, **call.kwargs)
        stopwatch = Stopwatch(is_thorough=call.check_s > NOTICEABLE_CHECK_S)
        began = monotonic()
        with turn.running():
            value = yield from run.compute(Compute(function))
        cost_s = monotonic() - began
        busy_s = stopwatch.busy_s(cost_s)
        call.run_times = cost_s, busy_s
        if metadata is None:
            return Outcome(value, Fate.UNPREPARED)
        if why := objection(decorated, value, is_unchanged):
            return Outcome(value, Fate.UNSTORED, why)
        try:
            after = yield from self._after(run)
            (trace,) = yield from run.build_traces(after, value)
        except TierclusterError as error:
            return decorated.results.failed(value, error)
        if self._mode == switches.ON:
            yield from decorated.misses.note_run([call], cost_s)
        return Computed(value, after, metadata._replace(cost_s=cost_s, busy_s=busy_s, trace=trace))

    def _after(self, run: Run) -> Procedure[Call]:
        try:
            return (yield from run.check_inputs())
        except ImportedLate as late:
            yield from run.record_imports(self._catalog, [self.call], self._ttl_s)
            return (yield from run.add_late_imports_to_key(late))


def _fail_run(step: Compute) -> Procedure[Any]:
    """Act as if the function had raised, so that the call gives up its claims."""
    if type(step) is Compute:  # and not our own work on files
        raise FunctionFailed
    return (yield step)


def why_uncached(error: TierclusterError) -> str:
    return error.why if isinstance(error, NoKey) else str(error)


def objection(decorated: Decorated, value: Any, is_unchanged: bool) -> str:
    """Return why a result must not be stored; empty if it may be.

    Args:
        decorated: The function and its options.
        value: The result.
        is_unchanged: Whether the key still described the inputs when the function began.
    """
    if inspect.iscoroutine(value):
        remedy = "Put the decorator directly on the async def"
        caveat = Caveat("returns a coroutine, which is not cached", remedy=remedy)
        decorated.results.keys.caveats.add(caveat)
        return "it returns a coroutine"
    if not is_unchanged:
        return "its inputs changed after its key was derived"
    if not decorated.caching.allows(value):
        return "unless= or cache_none= has left its result out"
    return ""
