"""Tells the user which changed input has made a function compute a costly result again.

The reason is sought after a long run, so that quick misses take no further requests, and before
the write, which may replace the evidence. See docs/design/calls.md#warnings.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from tiercluster.errors import TierclusterError
from tiercluster.memoize.caveats import Caveat, Caveats
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.errors import listed
from tiercluster.memoize.keys.key_settings import VERSION_LABEL
from tiercluster.operations.steps import Procedure, with_one_timeout

from .explanations import Explainer
from .variants import LONG_RUN_S

# The reason is sought after the first N costly runs of a code version, then after every Nth,
# and always for a call that is known to have had a result.
MAX_SEARCHES: Final = 16

_WARNING = "was computed again after a change of {}"
_REMEDY = "If that cannot affect the result, use it only outside the function"


class CostlyMisses:
    """Explains the first costly recomputation of one function in this process."""

    def __init__(self, explainer: Explainer, caveats: Caveats) -> None:
        self._explainer = explainer
        self._caveats = caveats
        self._version: str | None = None
        self._costly_runs = 0  # of that code version
        self._has_warned = False

    def warn_if_recomputed(
        self, calls: Sequence[Call], cost_s: float, total_missing: int = 1
    ) -> Procedure[None]:
        """After a long run, warn if the calls have missed because one of their inputs changed.

        Args:
            calls: A single call, or the items of a batch.
            cost_s: The time that each of them took to compute.
            total_missing: The number of uncached items in the user's whole call.
        """
        if cost_s * total_missing < LONG_RUN_S or self._has_warned:
            return
        self._count_costly_run(calls[0].version)

        # Searching for the changed input takes several requests. So it is done only now and then,
        # unless a call is known to have an older result to compare with.
        calls_with_old_results = [call for call in calls if call.has_unusable_results]
        if not calls_with_old_results and not self._is_search_due():
            return

        suspects = calls_with_old_results or calls
        search = self._warn_about_changed_input(suspects, min_cost_s=LONG_RUN_S / total_missing)
        with suppress(TierclusterError):
            yield from with_one_timeout(search)

    def _count_costly_run(self, version: str) -> None:
        if version != self._version:
            self._version = version
            self._costly_runs = 0
        self._costly_runs += 1

    def _is_search_due(self) -> bool:
        return self._costly_runs <= MAX_SEARCHES or self._costly_runs % MAX_SEARCHES == 0

    def _warn_about_changed_input(
        self, calls: Sequence[Call], min_cost_s: float
    ) -> Procedure[None]:
        """Find an input that has changed since one of these calls had a result, and warn."""
        # Try the first, middle and last items of a batch, since some items may simply be new.
        sample = dict.fromkeys([calls[0], calls[len(calls) // 2], calls[-1]])

        for call in sample:
            changed = yield from self._explainer.find_changes_since_result(call, min_cost_s)
            # By changing ``version=``, the user has asked for new results.
            if changed and VERSION_LABEL not in changed:
                self._has_warned = True
                if self._caveats.is_first_mention(_WARNING):
                    self._caveats.warn(Caveat(_WARNING, listed(changed), _REMEDY))
                return
