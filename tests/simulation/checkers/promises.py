"""The promises to clients: no old values, writes applied once, versions that only grow.

Each call is judged when it ends, against all calls that ended before it began. Calls that a stray
answered, which runs a cluster of its own (`directories`), are outside the promise:
their reads prove nothing and their writes count as of unknown outcome.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from dataclasses import dataclass, field
from itertools import pairwise

from tiercluster.errors import TierclusterError

UNKNOWN_S = 0.35  # a write may be applied so long after its deadline: it was taken just before, and
# waited for the cold tier
TTL_SLACK_S = 0.25  # delays, and wall clocks that a restart goes by
FIRST = 1  # what INCR starts a counter at
INF = float("inf")


class Violation(AssertionError):
    """An invariant does not hold."""

    def __init__(self, invariant: str, text: str) -> None:
        super().__init__(f"{invariant}: {text}")
        self.invariant = invariant


@dataclass(slots=True, eq=False)
class Call:
    """One call on one key, or one key's part of a batch. Times are the world's."""

    client: str
    kind: str  # get peek scan set add replace cas delete delete_version touch incr
    key: bytes
    value: bytes = b""
    ttl: float | None = None
    expected: int = 0  # the version for cas and delete_version
    began: float = 0.0
    deadline: float = 0.0
    ended: float = INF
    outcome: str = "open"  # ok, unknown
    is_astray: bool = False  # a stray answered
    may_have_died: bool = False  # applied before by a node that went down with all that it had
    is_repeated: bool = False  # it may have been applied more than once
    is_persistent: bool = False
    has_stored: bool = False
    is_refused: bool = False  # its condition held, but no tier took the value
    version: int = 0  # read or stored; 0: a miss, or not stored, or not asked for
    read: bytes | None = None
    number: int = 0  # of a counter; whether it was there (delete, touch, peek, scan)
    node: str = ""
    error: TierclusterError | None = None
    parts: list[Call] = field(default_factory=list)

    @property
    def latest(self) -> float:
        """The latest time at which it can have taken effect."""
        if self.outcome == "ok" and not self.is_astray:
            return self.ended
        return INF if self.outcome == "open" else max(self.deadline, self.ended) + UNKNOWN_S

    def __str__(self) -> str:
        read = self.read if self.read is None else self.read[:12]
        said = {"get": f"read {read!r}", "incr": f"counted {self.number}"}
        what = said.get(self.kind, f"wrote {self.value[:12]!r}" if self.value else "")
        what += " persistent" * self.is_persistent
        outcome = "astray" if self.is_astray else self.outcome
        return (
            f"{self.client} {self.kind} {self.key!r} {what} v{self.version:#x} at {self.node} "
            f"[{self.began:.4f}, {self.ended:.4f}] {outcome}"
        )


class _Key:
    """The history of one key."""

    def __init__(self) -> None:
        self.ended: list[float] = []  # of acknowledged writes and deletes, and reads, ascending
        self.newest_version: list[tuple[int, Call | None]] = []  # the highest so far
        self.newest_began: list[tuple[float, Call | None]] = []
        self.writes: dict[bytes, Call] = {}
        self.first_reads: dict[Call, Call] = {}  # by write
        self.values: dict[int, bytes] = {}
        self.versions: list[tuple[int, Call]] = []  # acknowledged, ascending
        self.swaps: list[Call] = []
        self.counts: list[tuple[int, int]] = []  # (version, number) of acknowledged incr, ascending
        self.count_calls: dict[int, Call] = {}
        self.doubtful: list[Call] = []  # incr that others may have seen without its own answer
        self.touches: list[Call] = []

    def add(self, call: Call) -> None:
        # The version that was absent was another one, written earlier or later.
        says_when = call.kind != "delete_version" or call.number
        self._know(call.ended, (call.version, call), (call.began if says_when else -INF, call))

    def _know(self, ended: float, version: tuple[int, Call], began: tuple[float, Call]) -> None:
        highest = self.newest_version[-1] if self.newest_version else (0, None)
        latest = self.newest_began[-1] if self.newest_began else (-INF, None)
        self.ended.append(ended)
        self.newest_version.append(version if version[0] > highest[0] else highest)
        self.newest_began.append(began if began[0] > latest[0] else latest)

    def saw(self, read: Call, write: Call) -> None:
        """Count a write as acknowledged, because its value has been read."""
        self._know(read.ended, (read.version, read), (write.began, write))

    def before(self, at: float) -> int:
        """Return how many of the recorded calls ended before ``at``."""
        return bisect_left(self.ended, at)


class Promises:
    """``judge`` raises Violation. What is absent is judged by `misses`."""

    def __init__(self) -> None:
        self.ttl_slack_s = TTL_SLACK_S
        self.ttls_firm_since = -INF  # TTLs that were set before this time may end early
        # Without replicas no retry names its first attempt, so a write may be applied again.
        self.unnamed_until = -INF
        self._keys: dict[bytes, _Key] = {}
        self._writes: dict[bytes, Call] = {}  # by value: no two are alike
        self.judged: dict[str, int] = {}

    def began(self, call: Call) -> None:
        key = self._keys.setdefault(call.key, _Key())
        if call.value:
            key.writes[call.value] = self._writes[call.value] = call
        if call.kind == "incr":
            key.doubtful.append(call)
        if call.kind == "touch":
            key.touches.append(call)

    def judge(self, call: Call) -> None:
        """Check a call that has ended."""
        key = self._keys[call.key]
        if call.outcome != "ok" or call.is_astray:
            return
        self.judged[call.kind] = self.judged.get(call.kind, 0) + 1
        match call.kind:
            case "get":
                self._judge_read(key, call)
            case "delete":
                key.add(call)
            case "delete_version":
                call.version = call.expected + 1  # no older one is read any more
                key.add(call)
            case "touch" | "peek" | "scan":
                pass
            case "incr":
                if not call.may_have_died:
                    key.doubtful.remove(call)
                if call.version:
                    self._judge_count(key, call)
                    self._judge_write(key, call)
            case _:
                if call.version:
                    self._judge_write(key, call)

    # --- reads ----------------------------------------------------------------------------------

    def _judge_read(self, key: _Key, call: Call) -> None:
        known = key.before(call.began)
        if call.read is None:
            return
        self._judge_key(call)
        if known:
            version, newer = key.newest_version[known - 1]
            if 0 < call.version < version:
                raise Violation("stale read", f"{call}\n  but before it  {newer}")
        self._judge_value(key, call)
        write = key.writes.get(call.read)
        if write is None:
            return
        if known:
            began, newer = key.newest_began[known - 1]
            if newer is not write and began > write.latest:
                raise Violation("stale read", f"{call}\n  from  {write}\n  but later  {newer}")
        if not _may_live(write, key.touches, call.began, self.ttl_slack_s):
            touched = "".join(f"\n  then  {touch} with ttl {touch.ttl}" for touch in key.touches)
            text = f"{call}\n  of {write} with ttl {write.ttl}{touched}"
            raise Violation("expired read", text)
        self._judge_return(key, call, write)
        key.saw(call, write)

    def _judge_return(self, key: _Key, call: Call, write: Call) -> None:
        """Check that a value does not come back after a newer write has replaced it.

        A write has taken effect once its value is read, however long its call goes on.
        """
        first = key.first_reads.setdefault(write, call)
        known = key.before(call.began)
        if not known or write.began <= self.unnamed_until:
            return
        began, newer = key.newest_began[known - 1]
        if began > first.ended:
            raise Violation("stale read", f"{call}\n  as did  {first}\n  but between  {newer}")
        if 0 < first.version < call.version:
            raise Violation("stale read", f"{call}\n  was stored again after  {first}")

    def _judge_key(self, call: Call) -> None:
        write = self._writes.get(call.read or b"")
        if write is not None and write.key != call.key:
            raise Violation("another key's value", f"{call}\n  from  {write}")

    def _judge_value(self, key: _Key, call: Call) -> None:
        assert call.read is not None
        same = key.values.setdefault(call.version, call.read) if call.version else call.read
        if same != call.read:
            raise Violation("one version, two values", f"{call}\n  and {same!r}")
        if call.read not in key.writes and not call.read.isdigit():
            raise Violation("a value nobody wrote", str(call))

    # --- writes ---------------------------------------------------------------------------------

    def _judge_write(self, key: _Key, call: Call) -> None:
        known = key.before(call.began)
        floor, newer = key.newest_version[known - 1] if known else (0, None)
        # A delete has no version of its own; any version above the deleted one is newer than it.
        least = floor if newer is not None and newer.kind == "delete_version" else floor + 1
        if call.version < least:
            raise Violation("versions grow", f"{call}\n  but before it  {newer}")
        if call.value:
            same = key.values.setdefault(call.version, call.value)
            if same != call.value:
                raise Violation("one version, two values", f"{call}\n  and {same!r}")
        key.add(call)
        insort(key.versions, (call.version, call), key=lambda pair: pair[0])
        if call.kind == "cas":
            key.swaps.append(call)
        for swap in key.swaps:
            self._judge_swap(key, swap)

    def _judge_swap(self, key: _Key, swap: Call) -> None:
        at = bisect_left(key.versions, swap.version, key=lambda pair: pair[0])
        if at and key.versions[at - 1][0] > swap.expected:
            between = key.versions[at - 1][1]
            raise Violation("cas sees the newest", f"{swap}\n  passed over  {between}")

    def _judge_count(self, key: _Key, call: Call) -> None:
        pair = (call.version, call.number)
        insort(key.counts, pair)
        key.count_calls[call.version] = call
        at = key.counts.index(pair)
        for first, second in ((at - 1, at), (at, at + 1)):
            if first >= 0 and second < len(key.counts):
                self._judge_step(key, key.counts[first], key.counts[second])

    def judge_counts(self) -> None:
        """Check all counters again, once all calls have ended.

        The calls that were open when a count was first checked have their results now.
        """
        for key in self._keys.values():
            for low, high in pairwise(key.counts):
                self._judge_step(key, low, high)

    def _judge_step(self, key: _Key, low: tuple[int, int], high: tuple[int, int]) -> None:
        """Check the step from one acknowledged count to the next.

        The counter grows by one or restarts from FIRST, plus at most the number of calls of unknown
        outcome.
        """
        before = key.count_calls[low[0]]
        after = key.count_calls[high[0]]
        unseen = sum(
            other.began < after.ended and other.latest > before.began for other in key.doubtful
        ) + _counted_again(key, after)
        goes_on = 0 <= high[1] - low[1] - 1 <= unseen
        restarts = 0 <= high[1] - FIRST <= unseen
        if not goes_on and not restarts:
            text = f"{before}\n  then  {after}\n  with {unseen} of unknown outcome between"
            raise Violation("counted once", text)


def _counted_again(key: _Key, after: Call) -> int:
    """Count the calls that were open when ``after`` ended, and answered after a counter restart.

    Such a call may have counted twice: the names of the counted calls were lost with the counter,
    and the call was retried.
    """
    again = 0
    has_restarted = False
    newest = after.number
    for version, number in key.counts[bisect_left(key.counts, (after.version + 1, 0)) :]:
        has_restarted = has_restarted or number <= newest
        newest = number
        again += has_restarted and key.count_calls[version].began < after.ended
    return again


def _may_live(write: Call, touches: list[Call], at: float, slack_s: float) -> bool:
    """Return whether this write may be unexpired for a call that begins ``at`` this time.

    The write's own time to live counts, and that of any touch, unless a later touch is known to
    have replaced it.
    """
    touches = [touch for touch in touches if touch.latest >= write.began]
    return any(
        (call.ttl is None or at <= call.latest + call.ttl + slack_s)
        and not any(_has_replaced(touch, max(call.latest, write.latest), at) for touch in touches)
        for call in (write, *touches)
    )


def _has_replaced(touch: Call, since: float, at: float) -> bool:
    is_known = touch.outcome == "ok" and not touch.is_astray and touch.ended < at
    return is_known and touch.number > 0 and touch.began > since
