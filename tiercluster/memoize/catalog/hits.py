"""Counts the hits of a client's cached functions in memory, and writes them to the cache later."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from tiercluster.common.clock import monotonic
from tiercluster.common.threads import fork_lock
from tiercluster.errors import TierclusterError
from tiercluster.operations.steps import Procedure, with_deadline
from tiercluster.values.keys import Key

# Every client has a `Hits`, so this module imports the catalog only once there are hits to report.
if TYPE_CHECKING:
    from .entry_keys import CatalogKeys

MAX_COUNTED_KEYS: Final = 256  # keys of one function whose costs are looked up for one report
_OTHER_KEYS = ""  # collects the hits beyond MAX_COUNTED_KEYS keys; no real key is empty

_FunctionVersion = tuple["CatalogKeys", str]


class Hits:
    """Counts the hits of all threads of a client.

    Attributes:
        pending: The unreported hits, by function and then by key.
        persists_uses: Whether the entries that say when some code was used are persistent.
    """

    def __init__(self, *, persists_uses: bool = False) -> None:
        self.persists_uses = persists_uses
        self.pending: defaultdict[CatalogKeys, Counter[Key]] = defaultdict(Counter)
        self._overheads_s = defaultdict[_FunctionVersion, float](float)
        self._other_writes: dict[Callable[[], Procedure[None]], None] = {}

    def report_also(self, write: Callable[[], Procedure[None]]) -> None:
        """Have a further write made with the next report. Call this before `add`."""
        with fork_lock():
            self._other_writes[write] = None

    def report_soon(self) -> None:
        """Have `report` run in a while. `HitReporter` implements this."""

    def add(self, function: CatalogKeys, version: str, overhead_s: float, *keys: Key) -> None:
        """Count a hit on each key, and the time that the call has spent in the cache."""
        with fork_lock():
            self._overheads_s[function, version] += overhead_s
            is_first_unreported_hit = not self.pending

            # The number of distinct keys is limited. Hits on further keys share one counter.
            counts = self.pending[function]
            for key in keys:
                if len(counts) < MAX_COUNTED_KEYS or key in counts:
                    counts[key] += 1
                else:
                    counts[_OTHER_KEYS] += 1

        if is_first_unreported_hit:  # otherwise a report is already scheduled
            self.report_soon()

    def report(self, timeout_s: float) -> Procedure[None]:
        """Add the pending hits to the counters that are stored in the cache.

        If that fails they are dropped, since a second try could count them twice.
        """
        with fork_lock():
            pending, self.pending = self.pending, defaultdict(Counter)
            overheads_s, self._overheads_s = self._overheads_s, defaultdict(float)
            if not pending:
                return
            other_writes, self._other_writes = self._other_writes, {}

        from .catalog import add_hits, record_last_uses  # noqa: PLC0415

        deadline = monotonic() + timeout_s

        # First store which versions of the code were used, in case time runs out. That matters more
        # than the counts, because `prune` deletes the results of versions that seem unused.
        keys_by_namespace = defaultdict[bytes, list[bytes]](list)
        for function, version in overheads_s:
            if version:  # a function with a custom key has no version
                keys_by_namespace[function.namespace].append(function.last_use(version))

        # Each namespace gets its own write, because the client's rights may differ between them.
        for keys in keys_by_namespace.values():
            yield from _try_until(deadline, record_last_uses(keys, persist=self.persists_uses))

        for write in other_writes:
            yield from _try_until(deadline, write())

        overhead_by_function = defaultdict["CatalogKeys", float](float)
        for (function, _version), overhead_s in overheads_s.items():
            overhead_by_function[function] += overhead_s

        for function, hits_by_key in pending.items():
            other_hits = hits_by_key.pop(_OTHER_KEYS, 0)
            update = add_hits(function, hits_by_key, other_hits, overhead_by_function[function])
            yield from _try_until(deadline, update)


def _try_until(deadline: float, write: Procedure[None]) -> Procedure[None]:
    """Make a write, and ignore it if the cluster fails or the deadline passes."""
    with suppress(TierclusterError):
        yield from with_deadline(deadline, write)
