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
from tiercluster.memoize.keys.default_keys import VERSION_LABEL, Call, listed
from tiercluster.operations.steps import Procedure, with_one_timeout

from .explanations import Explainer
from .variants import PRECIOUS_S

# The reason is sought after the first N costly runs of a code version, then after every Nth,
# and always for a call that is known to have had a result.
MAX_SEARCHES: Final = 16

_WHAT = "was computed again after a change of {}"
_REMEDY = "If that cannot affect the result, use it only outside the function"


class CostlyMisses:
    """Explains the first costly recomputation of one function in this process."""

    def __init__(self, explainer: Explainer, caveats: Caveats) -> None:
        self._explainer = explainer
        self._caveats = caveats
        self._version = ""
        self._runs = 0  # the number of costly runs of that code version
        self._has_told = False

    def note_run(self, calls: Sequence[Call], cost_s: float, total: int = 1) -> Procedure[None]:
        """Say why these calls have missed, if that was costly and an input has changed.

        Args:
            calls: A single call, or the items of a batch.
            cost_s: What each has taken to compute.
            total: The number of items that the whole call is missing.
        """
        if cost_s * total < PRECIOUS_S or self._has_told:
            return
        self._runs = self._runs + 1 if calls[0].version == self._version else 1
        self._version = calls[0].version
        known = [call for call in calls if call.has_unusable]
        if known or self._runs <= MAX_SEARCHES or self._runs % MAX_SEARCHES == 0:
            # In an outage this shuts the gate, so that the write does not wait as well.
            with suppress(TierclusterError):
                yield from with_one_timeout(self._search(known or calls, PRECIOUS_S / total))

    def _search(self, calls: Sequence[Call], least_cost_s: float) -> Procedure[None]:
        """Find the changed input, and warn. Try three items of a batch, since some may be new."""
        for call in dict.fromkeys((calls[0], calls[len(calls) // 2], calls[-1])):
            changed = yield from self._explainer.changes(call, least_cost_s)
            if changed and VERSION_LABEL not in changed:  # a new version asks for new results
                self._has_told = True
                if self._caveats.is_new(_WHAT):
                    self._caveats.warn(Caveat(_WHAT, listed(changed), _REMEDY))
                return
