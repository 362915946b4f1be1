"""The hits of a client's cached functions, counted in memory until they go to the catalog."""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import suppress
from typing import Final

from tiercluster.common.clock import monotonic
from tiercluster.common.threads import fork_lock
from tiercluster.errors import TierclusterError
from tiercluster.operations.steps import Procedure, with_deadline
from tiercluster.values.keys import Key

from .catalog import add_hits, note_uses

MAX_PRICED: Final = 256  # keys of one function whose costs are looked up for one report
_OTHERS = ""  # collects the hits beyond MAX_PRICED keys; no real key is empty


class Hits:
    """Counts the hits of all threads of a client.

    Attributes:
        pending: The unreported hits, by the function's `Catalog.start` and then by key.
    """

    def __init__(self, *, persists_uses: bool = False) -> None:
        self._persists_uses = persists_uses
        self.pending = defaultdict[str, Counter[Key]](Counter)
        self._spent_s = defaultdict[tuple[str, str], float](float)  # by start and version

    def report_soon(self) -> None:
        """Have `report` run in a while. `HitReporter` implements this."""

    def note(self, start: str, version: str, spent_s: float, *keys: Key) -> None:
        """Count a hit on each key, and the time that the cache has taken."""
        with fork_lock():
            self._spent_s[start, version] += spent_s
            is_first = not self.pending
            counts = self.pending[start]
            for key in keys:
                counts[key if len(counts) < MAX_PRICED or key in counts else _OTHERS] += 1
        if is_first:
            self.report_soon()

    def report(self, timeout_s: float) -> Procedure[None]:
        """Add the pending hits to the catalog.

        The catalog holds metadata about cached functions and their results, for listings and
        explanations.

        If that fails they are dropped, since a second try could count them twice.
        """
        with fork_lock():
            pending, self.pending = self.pending, defaultdict(Counter)
            by_version = self._spent_s
            self._spent_s = defaultdict(float)
        spent_s = defaultdict[str, float](float)
        # One write for each namespace, because the client's rights may differ between them.
        uses = defaultdict[str, list[tuple[str, str]]](list)
        for (start, version), seconds in by_version.items():
            spent_s[start] += seconds
            uses[start.partition(":")[0]].append((start, version))
        until = monotonic() + timeout_s
        for versions in uses.values():  # first, as `pruning` relies on them
            with suppress(TierclusterError):
                yield from with_deadline(until, note_uses(versions, persist=self._persists_uses))
        for start, counts in pending.items():
            more = counts.pop(_OTHERS, 0)
            with suppress(TierclusterError):
                yield from with_deadline(until, add_hits(start, counts, more, spent_s[start]))
