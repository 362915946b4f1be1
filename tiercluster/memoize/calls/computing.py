"""Computes the results of single calls: after a miss, for a renewal, or for a refresh.

A process that only has hits never loads this module, nor the many that watch and store a run.
"""

from __future__ import annotations

from contextlib import suppress

from tiercluster.errors import TierclusterError
from tiercluster.memoize import switches
from tiercluster.memoize.keys.call import Call
from tiercluster.operations.steps import Procedure

from . import claims
from .call_loader import CallLoader, Decorated
from .claims import Claim
from .outcomes import Outcome, ResultWithTtl, Status, read_with_ttl
from .single_flight import (
    RENEWED_LOCK,
    LockState,
    SingleFlightLock,
    load_missing,
    mark_failure,
    with_lookup_counted,
)


class Computing:
    """Runs one cached function under the right lock, and stores its results.

    A miss or a renewal returns the call too, because its key may have changed meanwhile.

    Args:
        decorated: The function, and the objects that all its calls share.
        lock: The function's ``lock`` option.
        ttl_s: For how long a result is stored.
    """

    def __init__(
        self, decorated: Decorated, lock: SingleFlightLock | None, ttl_s: float | None
    ) -> None:
        self.decorated = decorated
        self._api = decorated.context.api
        self._lock = lock
        self._ttl_s = ttl_s

    def compute_missing(
        self, call: Call, claim: Claim, started_at: float, deadline: float
    ) -> Procedure[tuple[Call, Outcome]]:
        """Compute and store a missing result, or wait for another caller that is doing so."""
        # A process that may not run the function takes no lock. It would fail while holding the
        # lock, and all the callers that wait for it would then compute at once.
        lock = self._lock if switches.allows_runs() else None

        owned_claim = claim if claim.is_owned else None  # if the read has reserved the key for us
        loader = CallLoader(
            self.decorated, call, self._ttl_s, owned_claim, switches.ON, is_miss=True
        )
        load = load_missing(loader, lock, started_at, deadline)
        outcome = yield from with_lookup_counted(self._api, load)
        if outcome.status is Status.ALREADY_CACHED:  # another caller was first
            yield from claims.withdraw([claim])
        return loader.call, outcome

    def overwrite(self, call: Call) -> Procedure[Outcome]:
        """Run the function for a refresh, without any lock, and store its result."""
        self.decorated.log.replacement(call, "bypassed: a refresh was requested")
        loader = CallLoader(
            self.decorated, call, self._ttl_s, None, switches.REFRESH, is_miss=False
        )
        return loader.compute_and_store(LockState())

    def renew(self, call: Call, stale: ResultWithTtl) -> Procedure[tuple[Call, Outcome]]:
        """Replace a result that is past its TTL, and count the call as a hit or a miss."""
        loader = CallLoader(self.decorated, call, self._ttl_s, None, switches.ON, is_miss=False)
        outcome = yield from with_lookup_counted(self._api, self._renew(stale, loader))
        return loader.call, outcome

    def _renew(self, stale: ResultWithTtl, loader: CallLoader) -> Procedure[Outcome]:
        """Recompute a result that will soon expire, unless another caller is already doing so.

        This never waits for the lock. A caller that does not get it returns the cached result.
        """
        api = self._api
        lock = self._lock or RENEWED_LOCK
        cache_lock, lock_state = lock.new_attempt(api, loader.encoded_key)
        try:
            is_granted = yield from api.errors.best_effort(
                cache_lock.acquire(), fallback=0, consequence="the cached value was returned"
            )
            if not is_granted:
                return Outcome(stale.value, Status.ALREADY_CACHED)

            # The lock's previous holder may have just renewed the result, which lengthens its TTL.
            read = read_with_ttl(api, api.space.encode_key(loader.call.key), api.fetch)
            current = yield from api.errors.or_recompute(read)
            if current is not None and current.ttl_s > stale.ttl_s:
                outcome = Outcome(current.value, Status.ALREADY_CACHED)
            else:
                reason = "expired: this caller renews the stale result"
                self.decorated.log.replacement(loader.call, reason)
                outcome = yield from loader.compute_and_store(lock_state)

            with suppress(TierclusterError):  # the background thread retries the release
                yield from cache_lock.release()
            return outcome
        except Exception:
            # Keep the lock until it expires. Other callers then keep using the cached result,
            # instead of each running a failing function.
            cache_lock.let_expire()

            # With ``lock=``, a caller that misses waits for the lock's holder. If the result
            # expires meanwhile, it would wait for us in vain, so leave a marker of our failure.
            if self._lock:
                with suppress(TierclusterError):
                    yield from mark_failure(api, loader.encoded_key, cache_lock, lock.ttl_s)
            raise
        except BaseException:  # cancelled: nothing is wrong with the function
            cache_lock.give_up()
            raise
