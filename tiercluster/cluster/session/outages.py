"""Remembers which members a client has found unreachable, so that its calls can fail fast."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

PROBE_EVERY_S = 1.0
PROBE_S = 0.6  # a little longer than the pause between two attempts to connect
ANYBODY = ""  # instead of a node: the whole cluster
# How long a node must be unreachable before calls fail fast. The others may need this long to take
# over its keys.
NODE_TIMEOUT_S = 5.0


@dataclass(slots=True)
class _Outage:
    began: float
    probe_at: float = 0.0
    prober: int = 0  # the call that is waiting for the member


class Outages:
    """The members that one client's calls have found unreachable: a circuit breaker for each.

    Threads share it without a lock, as each step is atomic. ``current`` is empty while all is well.

        answers --a call could not reach it-----> suspected --still so after NODE_TIMEOUT_S--> away
           ^                                                                                |
           +------------------- it answers a call, or it has reconnected -------------------+

    A call that needs a member that is away fails at once, unless it has `Patience.ALWAYS` or more.
    Reconnecting continues meanwhile, and every PROBE_EVERY_S one call waits for the member, up to
    PROBE_S. So clients that call rarely also notice its return.
    """

    def __init__(self) -> None:
        self.current: dict[str, _Outage] = {}
        self._announced_until = -inf

    def begin_announced_wait(self, now: float, deadline: float) -> bool:
        """Return whether to tell the user of a wait until ``deadline``: one at a time is enough."""
        if now < self._announced_until:
            return False
        self._announced_until = deadline
        return True

    def note(self, node: str, now: float) -> None:
        """Record that a call could not reach the member ``node``, and schedule the next probe."""
        outage = self.current.setdefault(node, _Outage(now))
        outage.probe_at = now + PROBE_EVERY_S
        outage.prober = 0

    def end(self, node: str) -> None:
        self.current.pop(node, None)

    def should_fail_fast(self, node: str, call: int, began: float, now: float) -> bool:
        """Return whether a call should fail at once, because ``node`` is known to be unreachable.

        Now and then one call is chosen as a probe, and waits briefly to see whether the node is
        back. This method makes that choice, and records it.

        Args:
            node: A member's id, or ANYBODY for the whole cluster.
            call: A number that identifies the call.
            began: When the call began.
            now: The monotonic time.
        """
        # Early in the outage of one node, calls still wait, because others may take over its keys.
        outage = self.current.get(node)
        timeout_s = 0.0 if node == ANYBODY else NODE_TIMEOUT_S
        if outage is None or began < outage.began + timeout_s:
            return False

        if outage.prober == call:  # This call is the probe, and may wait for PROBE_S.
            return now >= began + PROBE_S
        if now < outage.probe_at:
            return True

        # The next probe is due, so let this call be the probe.
        outage.prober = call
        outage.probe_at = now + PROBE_S + PROBE_EVERY_S
        return False
