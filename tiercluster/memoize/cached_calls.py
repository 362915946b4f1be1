"""What a call of a cached function does, as procedures that both clients run.

    hit, fresh ------------> return the result
    hit, due for renewal --> ask for the lock --granted--> recompute, store, return the new result
                                    '--another caller holds it--> return the cached result
    miss ------------------> claim the key, compute, store if the claim is intact (`ClaimedLoader`)

With ``lock``, a miss first goes through `single_flight`, so that only one caller computes.
"""

from __future__ import annotations

import inspect
import logging
import math
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, TypeVar

from tiercluster.calls import scans
from tiercluster.calls.api import Api
from tiercluster.cluster.near_cache.copies import FOREVER
from tiercluster.cluster.protocol.messages import UNSTORED, Mode
from tiercluster.cluster.session.operations import DeleteOp, GetOp, OnceStoreOp, PeekOp
from tiercluster.cluster.session.steps import Compute, FileWork, Procedure, with_one_timeout
from tiercluster.common.chance import chance
from tiercluster.errors import SerializationError, TierclusterError
from tiercluster.values.keys import Key
from tiercluster.values.limits import MAX_TTL_S
from tiercluster.values.numbers import number
from tiercluster.values.serialization import (
    DEFAULT,
    ENVELOPE,
    NO_METADATA,
    TOKEN_BYTES,
    TTL,
    Default,
    Large,
    Metadata,
    Serializer,
    checked_persist,
    claim_placeholder,
    is_claim,
    is_manifest,
)

from . import switches
from .catalog import Catalog
from .default_keys import Call, ImportedLate, listed, tracking_of
from .explanations import Explainer, Stored, preview
from .files import Opened, note_inputs
from .fingerprints import HashBy
from .function_keys import FunctionKeys, KeyMaker, Version
from .hits import Hits
from .imports import Workers
from .origins import globals_in, is_users
from .outside import Dependency, NoValidator
from .reports import RESULT_HEADINGS, CachedResult, Explanation, Table
from .single_flight import (
    MAX_SINGLE_FLIGHT_LOCK_S,
    RENEWED_LOCK,
    Loader,
    failure_marker_name,
    first_read_deadline,
    load_missing,
    single_flight_lock,
    try_lock,
)

T = TypeVar("T")

MAX_EARLY = 100.0  # the largest value of the ``early`` option
CLAIM_S = MAX_SINGLE_FLIGHT_LOCK_S  # a claim's TTL; a result that takes longer is not stored
CLAIM_TRIES = 3  # to claim a key while others delete it

_misses = logging.getLogger("tiercluster.misses")


def function_and_ttl(first: Any, ttl: TTL | Default) -> tuple[Any, TTL | Default]:
    """Interpret the first argument of `cached`: it is the function in ``@cached``, and the TTL in
    ``@cached(60)``. Returns the function (None in the second form) and the TTL."""
    if callable(first):
        return first, ttl
    if first is not DEFAULT and ttl is not DEFAULT:
        raise TypeError("cached() got multiple values for argument 'ttl'")
    return None, ttl if first is DEFAULT else first


@dataclass(frozen=True, slots=True)
class Caching:
    """The options of one `Client.cached` decorator, which documents them. Pickled cached functions
    refer to this class and to `Freshness` by name, so moving either breaks existing pickles."""

    ttl: TTL | Default
    key: KeyMaker
    cache_none: bool
    unless: Callable[[Any], bool] | None
    fresh: Freshness
    tags: Sequence[str]
    lock: bool | float | None
    version: Version = None
    persist: bool | None = None
    ignore: Sequence[str] = ()
    hash_by: HashBy | None = None
    depends_on: Sequence[Dependency] = ()
    untracked: Sequence[str] = ()
    serializer: str | Serializer | None = None
    previews: bool = True
    home: str = ""  # `home_of` the function where it was decorated; a worker's directory may differ
    batching: tuple[int, bool] | None = None  # ``batch_size`` and ``progress`` of `Client.batched`

    def allows(self, value: Any) -> bool:
        """Whether the ``cache_none`` and ``unless`` options allow this result to be cached."""
        if value is None and not self.cache_none:
            return False
        return self.unless is None or not self.unless(value)


@dataclass(frozen=True, slots=True)
class Freshness:
    """How long a cached result is fresh, and when a reader should renew (recompute) it.

        stored --ttl, less the jitter--> outdated --stale_s--> expired

    While a result is fresh, a reader renews it only by chance (``early``). Once it is outdated,
    every reader tries to; one gets the lock, and the others return the outdated result.

    Attributes:
        jitter: The largest fraction taken off a TTL, so that results that were computed together do
            not expire together.
        stale_s: How long an outdated result is still returned.
        early: How eagerly a fresh result is renewed (see `is_due`); 0 turns that off.
    """

    jitter: float = 0.0
    stale_s: float = 0.0
    early: float = 0.0

    def __post_init__(self) -> None:
        number("jitter", self.jitter, 0.0, 1.0)
        number("stale", self.stale_s, 0.0, MAX_TTL_S)
        number("early", self.early, 0.0, MAX_EARLY)

    @property
    def renews(self) -> bool:
        """Whether results are ever renewed before they expire."""
        return self.stale_s > 0 or self.early > 0

    def lifetime_s(self, ttl_s: float | None, draw: float) -> float | None:
        """The TTL to store a result with: ``ttl_s`` less the jitter, plus the time for which it may
        be served stale. ``draw`` is a random number from 0 to 1."""
        if ttl_s is None or ttl_s <= 0:
            return ttl_s
        return ttl_s * (1 - self.jitter * draw) + self.stale_s

    def is_due(self, left_s: float, cost_s: float, draw: float) -> bool:
        """Whether this reader should renew a result that expires in ``left_s`` and took ``cost_s``
        to compute; ``draw`` is random, above 0 and at most 1.

        This is XFetch: renewal gets more likely as expiry nears, and for costlier results. So one
        of many readers renews it shortly before it is outdated, without asking the others.
        ``early`` = 1 is optimal; higher values renew earlier. A. Vattani, F. Chierichetti, K.
        Lowenstein: Optimal Probabilistic Cache Stampede Prevention. PVLDB 8(8), 2015."""
        return left_s - self.stale_s <= -cost_s * self.early * math.log(draw)


class AgedResult(NamedTuple):
    """A cached result with what `Freshness.is_due` needs: the seconds until it expires
    (``left_s``), and the seconds that it took to compute (``cost_s``)."""

    value: Any
    left_s: float
    cost_s: float


class CachedCalls:
    """The operations of one decorated function: call, refresh, invalidate, explain and so on.
    `CachedFunction` and `AsyncCachedFunction` run the procedures that these return."""

    def __init__(
        self, api: Api, function: Callable[..., Any], caching: Caching, hits: Hits | None = None
    ) -> None:
        """Check the options, so that a mistake raises at decoration and not in the first call."""
        api = api if caching.serializer is None else api.with_serializer(caching.serializer)
        self._api, self._function, self._caching = api, function, caching
        self._ttl_s = api.ttl_of(caching.ttl)
        self._lock = single_flight_lock(caching.lock)
        checked_persist(caching.persist)
        self.tracking = tracking_of(
            function, caching.ignore, caching.hash_by, caching.depends_on, caching.untracked
        )
        serializer = "" if caching.serializer is None else api.values.name
        self._keys = FunctionKeys(
            function,
            caching.key,
            caching.tags,
            caching.version,
            self.tracking,
            caching.home,
            serializer,
            has_ttl=caching.ttl is not DEFAULT and self._ttl_s is not None,
        )
        self._explainer, self._hits = Explainer(api, self._keys), hits or Hits()
        self._catalog = self._explainer.catalog
        self.caveats = self._keys.caveats
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{self._keys.name} is a generator: return a list to make it cacheable")

    def key_for(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Key:
        return self._keys.key(args, kwargs)

    def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Any]:
        """Return the cached result for these arguments, renewing it if it is due. On a miss, call
        the function and cache its result."""
        if (mode := switches.mode()) != switches.OFF:
            call = self._keys.call(args, kwargs)
            if call.key or (yield from self._can_complete(call)):
                is_read = mode == switches.ON
                return (yield from self._cached(call) if is_read else self._recompute(call))
        return (yield Compute(partial(self._function, *args, **kwargs)))

    def _can_complete(self, call: Call) -> Procedure[bool]:
        """Add the files and URLs to the key; False if one cannot be checked."""
        if (yield from self._if_checkable(_completed(self._keys, call))) is None:
            return False
        note_inputs(call.files, call.absent)
        return True

    def _if_checkable(self, derivation: Procedure[T]) -> Procedure[T | None]:
        try:
            return (yield from derivation)
        except NoValidator as error:
            self._api.swallowed.note(error, "it ran without the cache", self._keys.name)
            return None

    def _cached(self, call: Call) -> Procedure[Any]:
        api, fresh = self._api, self._caching.fresh
        encoded_key, deadline = api.space.encode_key(call.key), first_read_deadline(api)
        if not fresh.renews:
            found = yield from api.cached(encoded_key)
            if found is not None:
                self._hits.note(self._catalog.start, call.key)
                return found.value
        else:
            aged = yield from api.or_recompute(self._read_with_age(encoded_key))
            if aged is not None and fresh.is_due(aged.left_s, aged.cost_s, 1 - chance.random()):
                loader = self._loader(call)
                return (yield from self._recorded(loader, self._renew(aged, loader)))
            if aged is not None:
                self._hits.note(self._catalog.start, call.key)
                return aged.value
        fuller = yield from self._if_checkable(self._with_imports(call))
        if fuller is not None and fuller.key != call.key:
            note_inputs(fuller.files, fuller.absent)
            return (yield from self._cached(fuller))
        yield from self._log_miss(call)
        loader = self._loader(call)
        return (yield from self._recorded(loader, load_missing(loader, self._lock, deadline)))

    def _with_imports(self, call: Call) -> Procedure[Call]:
        return _with_imports(self._keys, self._catalog, call)

    def _log_miss(self, call: Call) -> Procedure[None]:
        """The root logger's level does not turn this on, because it takes several requests."""
        if _misses.level and _misses.isEnabledFor(logging.INFO):
            with suppress(TierclusterError):
                _misses.info("%s", (yield from with_one_timeout(self._explainer.miss(call))))

    def _recorded(self, loader: CallLoader, load: Procedure[T]) -> Procedure[T]:
        """Run ``load``, and tell the catalog about the result, or that another caller had one."""
        hashed = tuple(self.tracking.hash_by)  # the preview comes first: the arguments may change
        arguments = preview(loader.call, hashed) if self._caching.previews else ""
        value = yield from load
        if loader.stored is not None:
            yield from self._explainer.record(loader.stored, arguments)
        elif not loader.has_computed:
            self._hits.note(self._catalog.start, loader.call.key)
        elif not loader.is_superseded:
            self._explainer.note_unstored(loader.call, loader.why_unstored)
        return value

    def _read_with_age(self, encoded_key: bytes) -> Procedure[AgedResult | None]:
        """Read a result with the remaining TTL and the cost that decide about its renewal; None on
        a miss. This bypasses the near cache, which provides neither."""
        read = GetOp((encoded_key,), meta=True)
        metadata = yield from self._api.fetch(read)
        found = read.found(0)
        if found is None:
            return None
        value = self._api.values.decode(found.data, found.flags, encoded_key)
        left_s = FOREVER if found.ttl is None else found.ttl
        return AgedResult(value, left_s, metadata.get(0, NO_METADATA).cost_s)

    def _renew(self, aged: AgedResult, loader: Loader) -> Procedure[Any]:
        """Recompute a result that is due, unless another caller is doing so or has just done so.
        Never waits for the lock: without it, the cached result is returned.

        If the function raises, the lock is left to expire. Other callers keep getting the cached
        result until then, instead of each running a function that is failing."""
        lock = self._lock or RENEWED_LOCK
        hold = lock.hold(loader)
        try:
            asked = hold.acquire(lock.ttl_s)
            if not (yield from self._api.best_effort(asked, 0, "the cached value was returned")):
                return aged.value
            now = yield from self._api.or_recompute(self._read_with_age(loader.encoded_key))
            is_renewed = now is not None and now.left_s > aged.left_s
            value = now.value if now is not None and is_renewed else (yield from loader.value())
            with suppress(TierclusterError):  # the background thread retries the release
                yield from hold.release()
            return value
        except Exception:
            hold.let_expire()
            # Without a failure marker, callers that miss after the result has expired would wait
            # for this lock, although nobody is computing.
            if self._lock and hold.fence:
                with suppress(TierclusterError):
                    failure = failure_marker_name(self._api, loader.encoded_key, hold.fence)
                    yield from try_lock(failure, lock.ttl_s)
            raise
        except BaseException:  # cancelled: nothing is wrong with the function
            hold.give_up()
            raise

    def _loader(self, call: Call) -> CallLoader:
        ttl_s = self._caching.fresh.lifetime_s(self._ttl_s, chance.random())
        return CallLoader(
            self._api, self._function, self._caching, self._keys, self._catalog, call, ttl_s
        )

    def _recompute(self, call: Call) -> Procedure[Any]:
        fuller = yield from self._if_checkable(self._with_imports(call))
        return (yield from self._overwrite(self._loader(fuller or call)))

    def _overwrite(self, loader: CallLoader) -> Procedure[Any]:
        """Call the function and cache its result. If the result is not stored, delete the key: what
        it holds may come from a call that began before this one, and so be older."""
        call = loader.call
        value = yield from self._recorded(loader, loader.value())
        if not loader.is_stored:
            yield from self._delete(call.key)
        return value

    def refresh(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Any]:
        """Replace the result for these arguments, and delete those of other versions."""
        call = self._keys.call(args, kwargs)  # only once: the function may mutate its arguments
        if switches.mode() == switches.OFF or not (yield from self._can_complete(call)):
            yield from self.invalidate(args, kwargs)
            return (yield Compute(partial(self._function, *args, **kwargs)))
        if call.group:
            yield from self._delete_group(call.group, call.key)
        return (yield from self._recompute(call))

    def invalidate(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[bool]:
        """Delete the results of all versions for these arguments; True if there was one."""
        if (default := self._keys.default) is None:
            return (yield from self._delete(self.key_for(args, kwargs)))
        return (yield from self._delete_group(default.group(args, kwargs)))

    def _delete_group(self, group: str, kept: Key = "") -> Procedure[bool]:
        deleted = yield from self._api.or_miss(scans.delete_group(self._api, group, kept), [])
        yield from self._catalog.invalidate(deleted)
        return bool(deleted)

    def _delete(self, key: Key) -> Procedure[bool]:
        if was_there := (yield from self._api.or_miss(self._api.delete(key, None), False)):
            yield from self._catalog.invalidate([key])
        return was_there

    def explain(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Explanation]:
        if (mode := switches.mode()) != switches.ON:
            return self._explainer.said("bypassed", f"caching is switched to {mode}")
        try:
            call = yield from _completed(self._keys, self._keys.call(args, kwargs))
            call = yield from self._with_imports(call)
        except NoValidator as error:
            return self._explainer.said("bypassed", str(error))
        return (yield from self._explainer.explain(call))

    def results(self) -> Procedure[list[CachedResult]]:
        return Table(RESULT_HEADINGS, (yield from self._catalog.results(self._version())))

    def prune(self) -> Procedure[int]:
        return self._catalog.prune(self._version())

    def _version(self) -> str:
        return "" if self._keys.default is None else self._keys.default.current()[1]

    def clear(self) -> Procedure[None]:
        yield from self._clear_results()
        yield from self._catalog.clear()

    def _clear_results(self) -> Procedure[int]:
        """Invalidate the results and claims for all arguments, and no other keys. They are found by
        a shared tag, by the pattern of the key template, or by the prefix of the default keys."""
        api, keys = self._api, self._keys
        if keys.own_tag is not None:
            return api.tags.invalidate(keys.own_tag)
        if keys.template is not None:
            return scans.delete_matching(api, keys.template.head, keys.pattern(keys.template))
        return scans.delete_prefix(api, keys.prefix + "{")


class ClaimedLoader(Loader):
    """A loader that stores its result only if the key has not changed since the computation began.

    Before computing, it *claims* the key: it notes the version of the key's entry, and if there is
    no entry, adds a placeholder that reads as a miss. The result is stored by compare-and-set on
    that version. Without a claim, an invalidation could be undone:

    1. A caller misses, and its function reads the old price.
    2. Another caller changes the price and invalidates the key, which holds nothing yet.
    3. The first caller stores the old price, for a whole TTL.

    With a claim, step 2 deletes the placeholder and step 3 fails, as it does if the placeholder is
    lost in any other way. Callers that miss at the same time share one claim. Claims are the leases
    of R. Nishtala et al.: Scaling Memcache at Facebook. NSDI 2013, 3.2.1.

    Nodes pin a placeholder against eviction, and also the entry that makes its ADD fail."""

    _version = 0  # of the claimed entry; 0: none yet
    _entry = 0, 0  # the size of the result's value, and the flags of its entry
    _owns_claim = False  # that entry is a placeholder that we stored, so we must remove it

    def value(self) -> Procedure[Any]:
        """Claim the key, compute the result, and store it if the claim is intact."""
        return self._claiming(super().value(), self._unclaimed_value())

    def can_prepare(self) -> Procedure[bool]:
        """Whether the key can be claimed, and the tags read, now. A placeholder that this stores is
        withdrawn again."""
        self.holds_lock = False  # or the claim would replace a result stored since our miss
        return self._claiming(super().can_prepare(), _false())

    def _unclaimed_value(self) -> Procedure[Any]:
        """Compute the result without caching it, because the key could not be claimed."""
        self.is_unprepared = True
        return (yield from self._computed())

    def _claiming(self, then: Procedure[T], otherwise: Procedure[T]) -> Procedure[T]:
        """Claim the key and run ``then``; if the key cannot be claimed, run ``otherwise``.

        Our placeholder is withdrawn unless something has replaced it, also after an exception.
        Otherwise it would stay for CLAIM_S."""
        api = self.api
        placeholder, flags = claim_placeholder(os.urandom(TOKEN_BYTES)), ENVELOPE
        self._version, self._owns_claim = 0, False
        try:
            claim = with_one_timeout(self._claim(placeholder, flags))
            if not (yield from api.best_effort(claim, False)):
                return (yield from otherwise)
            value = yield from then
        except GeneratorExit:  # no further steps will be run
            raise
        except BaseException:
            yield from self._withdraw(placeholder)
            raise
        if self._owns_claim and not (self.is_stored or self.is_superseded):
            yield from self._withdraw(placeholder)
        return value

    def _claim(self, placeholder: bytes, flags: int) -> Procedure[bool]:
        """Claim the key, so that any later invalidation makes `_store` fail. ``_version`` becomes
        the version that the result must replace: that of a new placeholder, or of the entry that is
        already there.

        False if no tier can store a placeholder, or if the key keeps changing between two
        requests."""
        for _ in range(CLAIM_TRIES):
            version = yield from self._put_claim(Mode.ADD, placeholder, flags)
            if not version:
                claim = self._claim_dead_entry if self.holds_lock else self._claim_entry
                version = yield from claim(placeholder, flags)
            if version == UNSTORED:
                return False
            if version:
                self._version = version
                if self._owns_claim or self.holds_lock:
                    self.relies_on.append(self.encoded_key)
                return True
        return False

    def _put_claim(
        self, mode: Mode, placeholder: bytes, flags: int, expected: int = 0
    ) -> Procedure[int]:
        """Store the placeholder by ADD or CAS. Returns its version, 0 if the condition did not
        hold, or UNSTORED if no tier took it."""
        store = OnceStoreOp(
            mode, (self.encoded_key,), (placeholder,), bytes((flags,)), CLAIM_S, expected
        )
        yield store
        self._owns_claim = store.versions[0] not in (0, UNSTORED)
        return store.versions[0]

    def _claim_entry(self, placeholder: bytes, flags: int) -> Procedure[int]:
        """The version of the key's existing entry, which then serves as the claim, even if the
        entry reads as a miss; 0 if there is no entry. Only the manifest of an evicted result is
        replaced, if it may expire during the computation: its node has given it a day."""
        peek = PeekOp((self.encoded_key,), with_heads=True)
        yield peek
        may_expire = is_manifest(peek.heads[0], peek.flags[0]) and not _is_lasting(peek.ttls[0])
        if may_expire and not (yield from self.api.exists(self._key)):
            return (yield from self._claim_dead_entry(placeholder, flags))
        return peek.versions[0]

    def _claim_dead_entry(self, placeholder: bytes, flags: int) -> Procedure[int]:
        """Claim a key whose entry has just read as a miss, such as a result with an
        invalidated tag or an earlier placeholder. Returns a version as `_put_claim` does.

        That entry could expire during a long computation and make our compare-and-set fail, so our
        placeholder replaces it. A recent placeholder is shared instead: its caller may have lost
        only the lock and still be computing, and would then finish before us. A lasting entry of a
        local cache stays, too: it may be a sound result that missed because the disk was out."""
        read = GetOp((self.encoded_key,), meta=True)
        yield read
        if (found := read.found(0)) is None:
            return 0
        may_be_sound = found.is_persistent and self.api.access.local is not None
        if _is_lasting(found.ttl) and (may_be_sound or is_claim(found.data, found.flags)):
            return found.version
        return (yield from self._put_claim(Mode.CAS, placeholder, flags, found.version))

    def _store(self, value: Any, metadata: Metadata, *, is_retry: bool) -> Procedure[bool]:
        """Store the result by compare-and-set on the claimed version. A retry needs no special
        care, because it cannot overwrite a newer value."""
        data, flags = self.api.values.encode(value, self.encoded_key)
        size_bytes = data.size_bytes if isinstance(data, Large) else len(data)
        data, flags = yield from self.api.prepare(data, flags, metadata)
        self._entry = size_bytes, flags
        version = yield from self.api.store_encoded_once(
            Mode.CAS, self.encoded_key, data, flags, self._ttl, self._version
        )
        self.is_superseded = version == 0
        return bool(version)

    def _withdraw(self, placeholder: bytes) -> Procedure[None]:
        """Remove our placeholder when no result will replace it. Cluster errors are ignored, so
        that they cannot hide the function's result or exception."""
        with suppress(TierclusterError):  # the claim will expire
            yield from with_one_timeout(self._delete(placeholder))

    def _delete(self, placeholder: bytes) -> Procedure[None]:
        """Delete the claimed entry if it is our placeholder. The delete names its version, so a
        result that another caller has stored meanwhile stays."""
        if not self._version:  # the claim was interrupted, but may have been stored
            read = GetOp((self.encoded_key,), meta=True)
            yield read
            found = read.found(0)
            if found is not None and found.data == placeholder:
                self._version, self._owns_claim = found.version, True
        if self._owns_claim:
            yield self._removal(placeholder)

    def _removal(self, placeholder: bytes) -> DeleteOp | OnceStoreOp:
        return DeleteOp((self.encoded_key,), self._version)


class Run:
    """One run of the function, which is watched for inputs that its key does not describe."""

    def __init__(self, keys: FunctionKeys, call: Call) -> None:
        self._keys, self._call, self._opened = keys, call, Opened()
        if keys.default is not None:
            self._opened = keys.default.watch(call)
            keys.default.check_memos(call)
        self._modules = sys.modules.copy() if call.awaited_modules else {}
        self._workers = Workers() if any(one.unimported for one in call.reaches) else None

    def watching(self) -> AbstractContextManager[None]:
        return self._opened.watching() if self._call.group else nullcontext()

    def after(self) -> Procedure[Call]:
        """The call with the files as the function has left them. SerializationError if any other
        input has changed meanwhile."""
        if (default := self._keys.default) is None:
            return self._call
        after = yield from _completed(self._keys, default.after(self._call))
        default.check_files(self._call, after, self._opened)
        self._check_imports(after)
        return after

    def _check_imports(self, call: Call) -> None:
        """SerializationError if the function may have run a module that is still not imported."""
        has_workers = self._workers is not None and self._workers.have_existed()
        for reach in call.reaches:
            failed = reach.unimported & self._opened.imports
            unseen = failed or (reach.delegated if has_workers else ())
            if names := sorted(name for name in unseen if name not in sys.modules):
                what = "it has failed to import" if failed else "a worker may have imported"
                raise SerializationError(
                    f"{what} {listed(names)}, so that code is not in its key; move the import to "
                    f"the top of the module, or accept this with untracked=['{names[0]}.*']"
                )

    def note_imports(
        self, catalog: Catalog, calls: Sequence[Call], ttl_s: float | None
    ) -> Procedure[None]:
        """Tell the catalog which of the user's modules this run for ``calls`` has imported."""
        now = sys.modules.copy() if self._modules else {}
        new = (name for name in now if name not in self._modules)
        modules = [name for name in new if globals_in(now[name]) and is_users(now[name])]
        if modules and self._keys.default is not None:
            yield from catalog.add_imports(self._keys.default.imports_id(calls), modules, ttl_s)

    def after_imports(self, late: ImportedLate) -> Procedure[Call]:
        """For when `after` has raised ``late``: the call with the code that it has imported."""
        if (default := self._keys.default) is None or not self._modules:
            raise late
        call, older = self._call, self._modules.values()
        fuller = yield from _completed(self._keys, default.after_imports(call, late, older))
        # Last, so that this also finds what has changed before the line above.
        after = yield from _completed(self._keys, default.probed_again(call))
        default.check_files(call, after, self._opened)
        self._check_imports(fuller)
        return fuller


class CallLoader(ClaimedLoader):
    """Runs the function for one call, and stores the result if the key still describes what the
    function has read. Otherwise later calls would get a result of other inputs."""

    has_computed = is_unchanged = False
    _run: Run
    why_unstored = "it ran, but its result could not be stored; see the logger tiercluster"
    stored: Stored | None = None

    def __init__(
        self,
        api: Api,
        function: Callable[..., Any],
        caching: Caching,
        keys: FunctionKeys,
        catalog: Catalog,
        call: Call,
        ttl_s: float | None,
    ) -> None:
        tags, records_cost = keys.tags(call.args, call.kwargs), caching.fresh.early > 0
        super().__init__(api, call.key, function, ttl_s, tags, records_cost, caching.persist)
        self._caching, self._keys, self.call, self.subject = caching, keys, call, keys.name
        self._catalog = catalog

    def value(self) -> Procedure[Any]:
        """After a wait for the lock, look at the files again: if its holder has written any, or has
        imported a module, the result is under another key."""
        if self.hold is not None and (self.call.looks_outside or self.call.awaited_modules):
            with suppress(NoValidator):
                call = self._keys.call(self.call.args, self.call.kwargs)
                call = yield from _completed(self._keys, call)
                call = yield from _with_imports(self._keys, self._catalog, call)
                if call.key != self._key:
                    self._move_to(call)
                    if (found := (yield from self.api.cached(self.encoded_key))) is not None:
                        self.is_superseded = True
                        return found.value
        return (yield from super().value())

    def _computed(self) -> Procedure[Any]:
        self.has_computed = True
        # Another thread or task may have mutated an argument since the key was derived, especially
        # during a wait for the lock.
        self.is_unchanged = self._keys.is_unchanged(call := self.call)
        self._run = Run(self._keys, call)
        return (yield Compute(partial(self._compute, *call.args, **call.kwargs), self._watching))

    @contextmanager
    def _watching(self) -> Iterator[None]:
        with self._tracking_hold(), self._run.watching():
            yield

    def _allows(self, value: Any) -> bool:
        """SerializationError for a coroutine, which the blocking client cannot await."""
        if inspect.iscoroutine(value):
            value.close()
            raise SerializationError(f"{self.subject} returns a coroutine: use AsyncClient.cached")
        if not self.is_unchanged:
            self.why_unstored = "its inputs changed after its key was derived"
        elif not self._caching.allows(value):
            self.why_unstored = "unless= or cache_none= has left its result out"
        else:
            return True
        return False

    def _store_with_retries(self, value: Any, metadata: Metadata, cost_s: float) -> Procedure[bool]:
        try:
            after = yield from self._after_run()
            if after.key != self._key and not (yield from self._move_claim(after)):
                return False
            return (yield from self._store_result(value, metadata, cost_s))
        except TierclusterError as error:
            self.why_unstored = str(error)  # the log has only the first error of a burst
            raise

    def _after_run(self) -> Procedure[Call]:
        try:
            return (yield from self._run.after())
        except ImportedLate as late:
            yield from self._run.note_imports(
                self._catalog, [self.call], self.api.ttl_of(self._ttl)
            )
            return (yield from self._run.after_imports(late))

    def _store_result(self, value: Any, metadata: Metadata, cost_s: float) -> Procedure[bool]:
        began_at = time.time()
        if (yield from super()._store_with_retries(value, metadata, cost_s)):
            self.stored = Stored(
                self.call, *self._entry, metadata, self.api.ttl_of(self._ttl), began_at
            )
        return self.stored is not None

    def _move_claim(self, after: Call) -> Procedure[bool]:
        """The function has written files that are in its key. Its result goes under the key that
        they give now, so that it hits for as long as they stay as it has left them.

        The new claim is made before the old one is checked, so no invalidation falls between."""
        old = DeleteOp((self.encoded_key,), self._version)
        self._move_to(after)
        self._version, self._owns_claim = 0, False
        is_claimed = yield from self._claim(claim_placeholder(os.urandom(TOKEN_BYTES)), ENVELOPE)
        yield old
        return is_claimed and old.found[0]

    def _move_to(self, call: Call) -> None:
        self.call, self._key = call, call.key
        self.encoded_key = self.api.space.encode_key(call.key)


def _completed(keys: FunctionKeys, call: Call) -> Procedure[Call]:
    """Read the files and URLs of a call that has no key yet, without blocking an event loop."""
    if not call.key and keys.default is not None:
        yield FileWork(partial(keys.default.complete, call))
    return call


def _with_imports(keys: FunctionKeys, catalog: Catalog, call: Call) -> Procedure[Call]:
    """The call after the imports that a run with its inputs has carried out; itself if none."""
    if keys.default is None or not call.awaited_modules:
        return call
    noted = yield from catalog.imports(keys.default.imports_id([call]))
    return (yield from _completed(keys, keys.default.with_imports(call, noted)))


def _is_lasting(ttl_s: float | None) -> bool:
    """Whether an entry with so much time left can serve as a claim."""
    return ttl_s is None or ttl_s > CLAIM_S / 2


def _false() -> Procedure[bool]:
    """A procedure that does nothing and returns False."""
    yield from ()
    return False
