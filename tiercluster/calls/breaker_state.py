"""The circuit breaker of a client's cached functions: pure, on the caller's monotonic clock.

    CLOSED --a call has failed--> OPEN --the cooldown is over--> HALF_OPEN --probe passed--> CLOSED
                                   ^-------------probe failed--------'

Calls use the cluster only while it is CLOSED. Unlike in most breakers, no call serves as the probe,
because each would cost its caller another timeout. See docs/design/calls.md#outages.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto
from math import inf
from typing import Final

COOLDOWN_S: Final = 1.0  # before the first probe, and the least between two
COOLDOWN_SHARE: Final = 0.1  # of the outage so far; the cooldown after a failed probe
MAX_COOLDOWN_S: Final = 10.0  # after a failed probe
RELAPSE_S: Final = 10.0  # a failure of a call that began so soon after a probe shows it too lenient
MAX_RELAPSE_COOLDOWN_S: Final = 300.0


class Phase(Enum):
    """Whether calls use the cluster (CLOSED), bypass it (OPEN), or bypass it during a probe."""

    CLOSED = auto()
    OPEN = auto()
    HALF_OPEN = auto()


@dataclass(frozen=True, slots=True)
class BreakerState:
    """The immutable state of the circuit breaker that lets calls bypass a failed cluster.

    Each method handles one event and returns the next state.

    Attributes:
        opened_at: When the last outage began.
        closed_at: When the most recently finished outage ended.
        probe_at: When the next probe is due.
        first_cooldown_s: The time from ``opened_at`` to the first probe.
    """

    phase: Phase = Phase.CLOSED
    opened_at: float = -inf
    closed_at: float = -inf
    probe_at: float = -inf
    first_cooldown_s: float = COOLDOWN_S

    def call_failed(self, began: float, now: float) -> BreakerState:
        """Return the state after a request, sent at ``began``, has failed: usually OPEN.

        A cluster may pass every health probe and still fail the calls, as when its writes hang. So
        the wait for the first probe doubles if the breaker reopens soon after it has closed.
        """
        if self.phase is not Phase.CLOSED or began < self.closed_at:  # that outage is known
            return self
        cooldown_s = COOLDOWN_S
        if began < self.closed_at + RELAPSE_S:
            cooldown_s = min(2 * self.first_cooldown_s, MAX_RELAPSE_COOLDOWN_S)
        return BreakerState(Phase.OPEN, now, self.closed_at, now + cooldown_s, cooldown_s)

    def probe_began(self) -> BreakerState:
        return replace(self, phase=Phase.HALF_OPEN) if self.phase is Phase.OPEN else self

    def probe_failed(self, now: float) -> BreakerState:
        cooldown_s = min(max(COOLDOWN_SHARE * (now - self.opened_at), COOLDOWN_S), MAX_COOLDOWN_S)
        phase = Phase.OPEN if self.phase is Phase.HALF_OPEN else self.phase
        return replace(self, phase=phase, probe_at=now + cooldown_s)

    def probe_passed(self, now: float) -> BreakerState:
        if self.phase is not Phase.HALF_OPEN:
            return self
        return replace(self, phase=Phase.CLOSED, closed_at=now)
