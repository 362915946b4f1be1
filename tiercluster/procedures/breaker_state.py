"""The state machine of the circuit breaker that lets cached functions bypass a failed cluster.

    CLOSED --a call has failed--> OPEN --the cooldown is over--> HALF_OPEN --probe passed--> CLOSED
                                   ^-------------probe failed--------'

Calls use the cluster only while it is CLOSED. Unlike in most breakers, no call serves as the probe,
because each would cost its caller another timeout. See docs/design/calls.md#outages.

This module does no I/O and reads no clock. All times are the caller's monotonic seconds.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto
from math import inf
from typing import Final

COOLDOWN_S: Final = 1.0  # before the first probe, and the least between two
COOLDOWN_SHARE: Final = 0.1  # of the outage so far; the cooldown after a failed probe
MAX_COOLDOWN_S: Final = 10.0  # after a failed probe
# If a call that began this soon after a successful probe fails, the probe has missed the problem.
RELAPSE_S: Final = 10.0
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

    def call_failed(self, sent_at: float, now: float) -> BreakerState:
        """Return the state after a request that was sent at ``sent_at`` has failed."""
        belongs_to_past_outage = sent_at < self.closed_at
        if self.phase is not Phase.CLOSED or belongs_to_past_outage:
            return self

        # A cluster may pass every health probe and still fail the calls, as when its writes hang.
        # So back off if the breaker reopens soon after it has closed.
        if sent_at < self.closed_at + RELAPSE_S:
            cooldown_s = min(2 * self.first_cooldown_s, MAX_RELAPSE_COOLDOWN_S)
        else:
            cooldown_s = COOLDOWN_S

        return BreakerState(
            phase=Phase.OPEN,
            opened_at=now,
            closed_at=self.closed_at,
            probe_at=now + cooldown_s,
            first_cooldown_s=cooldown_s,
        )

    def probe_began(self) -> BreakerState:
        return replace(self, phase=Phase.HALF_OPEN) if self.phase is Phase.OPEN else self

    def probe_failed(self, now: float) -> BreakerState:
        """Return the state after a failed probe. Probes get rarer as the outage goes on."""
        outage_s = now - self.opened_at
        cooldown_s = max(COOLDOWN_SHARE * outage_s, COOLDOWN_S)
        cooldown_s = min(cooldown_s, MAX_COOLDOWN_S)

        phase = Phase.OPEN if self.phase is Phase.HALF_OPEN else self.phase
        return replace(self, phase=phase, probe_at=now + cooldown_s)

    def probe_passed(self, now: float) -> BreakerState:
        if self.phase is not Phase.HALF_OPEN:
            return self
        return replace(self, phase=Phase.CLOSED, closed_at=now)
