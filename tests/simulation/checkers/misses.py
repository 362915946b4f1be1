"""A miss must be explained, absent stays absent, and "complete" in the status is true.

Every answer that says that a key is absent counts as a miss: of a read, of a conditional write, of
a scan. It is explained by a call that may have removed the key's newest acknowledged value, by a
time to live that may have run out, or by one of the `excuses`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from tests.simulation.models.loop import Loop
from tiercluster.cluster.protocol.routing import slot_of

from . import internals
from .excuses import LOOK_S, Excuses
from .promises import FIRST, INF, Call, Promises, Violation

LOST = "nothing is lost"
ABSENT = "absent stays absent"
COMPLETE = "complete means complete"
COMPARE_S = 0.5  # between two comparisons while the status stays "complete"
PLAIN_READS = ("get", "peek")
READS = (*PLAIN_READS, "scan")
STORES = ("set", "add", "replace", "cas", "incr")


class Misses:
    """The checker that every miss has an explanation."""

    def __init__(
        self, loop: Loop, keys: tuple[bytes, ...], promises: Promises, excuses: Excuses
    ) -> None:
        self._loop = loop
        self._promises = promises
        self._excuses = excuses
        self._changes: dict[bytes, list[Call]] = {key: [] for key in keys}
        self._absences: defaultdict[bytes, list[Call]] = defaultdict(list)
        # Misses that a write under way may yet explain, by failing; with the write before them.
        self._doubts: defaultdict[bytes, list[tuple[Call, Call]]] = defaultdict(list)
        self._look_at = self._compare_at = 0.0
        self.compared = 0  # copies
        self.survivors: set[Call] = set()  # the writes that were demanded only for being persistent

    # --- calls ----------------------------------------------------------------------------------

    def began(self, call: Call) -> None:
        if call.key in self._changes and call.kind not in READS:
            self._changes[call.key].append(call)

    def judge(self, call: Call) -> None:
        """Check a call that has ended."""
        if call.key not in self._changes:
            return
        for miss, write in self._doubts.pop(call.key, ()):
            self._judge_doubt(miss, write)
        if not _is_sure(call):
            return
        if call.read is not None:
            self._judge_return(call)
        elif self._says_absent(call):
            self._judge_miss(call)

    def _says_absent(self, call: Call) -> bool:
        match call.kind:
            case "get":
                return True
            case "peek" | "scan" | "touch" | "delete":
                return not call.number
            case "add":
                return call.has_stored
            case "replace":
                return not call.has_stored and not call.is_refused
            case "cas":
                return not call.has_stored and not call.is_refused and self._is_newest(call)
            case "incr":
                return call.number == FIRST
            case _:
                return False

    def _is_newest(self, swap: Call) -> bool:
        """Return whether the version that a cas names is certainly the last that was written."""
        write = self._newest_write(swap.key, swap.began)
        if write is None or not 0 < write.version == swap.expected:
            return False
        return all(other in (write, swap) for other in self._since(write))

    def _judge_miss(self, miss: Call) -> None:
        if miss.kind in ("touch", "replace", "cas"):
            self._absences[miss.key].append(miss)
        write = self._newest_write(miss.key, miss.began)
        if write is None or self._may_be_removed(write, miss):
            return
        excuses = self._excuses
        excuses.look()
        key = miss.key
        persisted_at = self._persisted_at(write, miss)
        if excuses.may_be_lost(key, write.began, persisted_at, miss.began):
            return
        if excuses.may_be_hidden(key, miss.began):
            return
        is_plain = miss.kind in PLAIN_READS
        may_miss = is_plain and not excuses.is_durable(key, miss.began, persisted_at)
        if not may_miss or not excuses.may_be_unreachable(key, miss.began):
            self._judge_doubt(miss, write)

    def _judge_doubt(self, miss: Call, write: Call) -> None:
        if self._may_be_removed(write, miss):
            return
        if not any(c.outcome == "open" and c.began <= miss.ended for c in self._since(write)):
            raise Violation(
                LOST, f"{miss}\n  but before it  {write}\n  in slot {slot_of(miss.key)}"
            )
        self._doubts[miss.key].append((miss, write))

    def _judge_return(self, read: Call) -> None:
        """Check that a read does not return a value that was reported absent.

        A conditional write that found no key has told its caller that the old value is gone.
        """
        absences = self._absences.get(read.key)
        if not absences:
            return
        write = next((c for c in self._changes[read.key] if c.value == read.read), None)
        for absence in absences:
            if write is None or not write.latest < absence.began <= absence.ended < read.began:
                continue
            if not self._may_have_expired(write, absence):
                raise Violation(ABSENT, f"{read}\n  from  {write}\n  but between  {absence}")

    # --- the history of a key -------------------------------------------------------------------

    def _newest_write(self, key: bytes, before: float) -> Call | None:
        """Return the write that began last, of those that were acknowledged by then."""
        for call in reversed(self._changes[key]):
            if call.has_stored and call.ended < before and _is_sure(call):
                return call
        return None

    def _since(self, write: Call) -> Iterator[Call]:
        """Return the write, and the calls that may have taken effect after it."""
        return (call for call in self._changes[write.key] if call.latest >= write.began)

    def _persisted_at(self, write: Call, miss: Call | None = None) -> float:
        """Return by when the key's value was stored, or INF unless it is surely persistent."""
        if not write.is_persistent:
            return INF
        others = (c for c in self._since(write) if c is not miss or miss.is_repeated)
        stores = (c for c in others if c.kind in STORES and _may_have_stored(c))
        return max(call.latest if call.is_persistent else INF for call in stores)

    def _may_be_removed(self, write: Call, miss: Call) -> bool:
        others = (c for c in self._since(write) if c is not miss or miss.is_repeated)
        is_removed = any(_may_remove(call) and call.began <= miss.ended for call in others)
        return is_removed or self._may_have_expired(write, miss)

    def _may_have_expired(self, write: Call, miss: Call) -> bool:
        calls = [c for c in self._since(write) if c is not miss or miss.is_repeated]
        touches = [c for c in calls if c.kind == "touch" and c.number and _is_sure(c)]
        touched_at = max((c.began for c in touches if c.ended < miss.began), default=-INF)
        until = miss.ended + self._promises.ttl_slack_s
        firm_since = self._promises.ttls_firm_since
        return any(
            (call.began + call.ttl <= until and call.latest >= touched_at)
            or call.began < firm_since  # a later touch does not revive a copy that has ended
            for call in calls
            if call.ttl is not None
        )

    # --- the status -----------------------------------------------------------------------------

    def stepped(self) -> None:
        """Run the periodic checks if they are due. This is called after each step of a node."""
        now = self._loop.now
        excuses = self._excuses
        if now < self._look_at:
            return
        self._look_at = now + LOOK_S
        excuses.look()
        if not excuses.is_complete():
            self._compare_at = now
        elif now >= self._compare_at:
            self._compare_at = now + COMPARE_S
            self._compare()

    def _compare(self) -> None:
        """Check that every key that must exist is on all its holders.

        A holder whose tier is failing just now may not know yet what it has lost.
        """
        excuses = self._excuses
        now = self._loop.now
        nodes = {node.name: node for node in excuses.nodes if node.core is not None}
        if any(map(internals.is_loading, nodes.values())):
            return
        for key in self._changes:
            write = self._newest_write(key, now)
            if write is None or excuses.may_be_lost(key, write.began, self._persisted_at(write)):
                continue
            if write.is_persistent and excuses.may_be_lost(key, write.began):
                if excuses.may_be_hidden(key, now):
                    continue
                self.survivors.add(write)
            for name in excuses.holders_of(key):
                self.compared += 1
                is_lacking = (
                    not excuses.may_lack_copies(name)
                    and internals.visible(nodes[name], key) is None
                )
                if is_lacking and self._must_be_there(write):
                    text = f"{name} of {excuses.holders_of(key)} lacks {len(write.value)} bytes"
                    raise Violation(COMPLETE, f"{text}\n  of  {write}\n  in slot {slot_of(key)}")

    def _must_be_there(self, write: Call) -> bool:
        look = Call("-", "peek", write.key, began=self._loop.now, ended=self._loop.now)
        is_changing = any(call.outcome == "open" for call in self._since(write))
        return not is_changing and not self._may_be_removed(write, look)


def _is_sure(call: Call) -> bool:
    return call.outcome == "ok" and not call.is_astray


def _may_have_stored(call: Call) -> bool:
    return call.has_stored or call.is_repeated or not _is_sure(call)


def _may_remove(call: Call) -> bool:
    """Return whether a call may have removed its key.

    A write that no tier accepts removes the old value, and so may a write of unknown outcome.
    """
    if call.kind.startswith("delete"):
        return True
    if call.kind not in STORES or call.outcome == "open":
        return False
    return call.is_refused or not _is_sure(call)
