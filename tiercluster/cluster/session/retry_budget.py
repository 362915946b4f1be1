"""The budget for retries, and one poller at a time for a node that is not ready.

A retry repeats the same work after silence, a lost connection, or an answer that the node is
overloaded. Retries are at most RETRY_SHARE of all calls, beyond a small reserve, so a failing
cluster is not hit with a multiple of its load. Corrections of the route (a newer map, a node that
went down) are not retries. Nor is waiting for a node that is not ready yet: one call per node asks
again every POLL_S, and the others wait for its answer.

Pure; times are monotonic seconds. Belongs to one session, and so to one thread.
"""

from __future__ import annotations

RETRY_SHARE = 0.1  # of all calls
RESERVE = 10.0  # retries at the start, so that a client with few calls may retry, too
RESERVE_PER_S = 0.5  # refills the reserve, however few calls there are
MAX_SAVED = 100.0  # the most retries saved up: those of a thousand calls
POLL_S = 0.02


class Retries:
    """``denied`` counts the retries refused for lack of budget."""

    def __init__(self) -> None:
        self._saved = RESERVE
        self._calls = 0
        self._at = float("-inf")
        self._poll_at: dict[str, float] = {}
        self.denied = 0

    def spend(self, calls: int, now: float) -> bool:
        """Take one retry from the budget; False if it is spent. ``calls``: all calls made so
        far."""
        self._save(calls, now)
        if self._saved < 1.0:
            self.denied += 1
            return False
        self._saved -= 1.0
        return True

    def _save(self, calls: int, now: float) -> None:
        if self._saved < RESERVE:
            passed_s = max(0.0, now - self._at) if self._at > float("-inf") else 0.0
            self._saved = min(RESERVE, self._saved + RESERVE_PER_S * passed_s)
        self._saved = min(MAX_SAVED, self._saved + RETRY_SHARE * (calls - self._calls))
        self._calls, self._at = calls, now

    def may_poll(self, node: str, now: float) -> bool:
        """Whether a call may poll a node that was not ready; at most one does per POLL_S."""
        if now < self._poll_at.get(node, now):
            return False
        self._poll_at[node] = now + POLL_S
        return True

    def poll_at(self, node: str) -> float:
        """When the next call may ask it."""
        return self._poll_at.get(node, 0.0)

    def is_ready(self, node: str) -> None:
        """A call that had to wait was answered: the others may go at once."""
        self._poll_at.pop(node, None)
