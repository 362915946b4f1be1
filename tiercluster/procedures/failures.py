"""The errors of cache calls, and the counting and logging of those that the caller does not see."""

from __future__ import annotations

import logging
from collections import Counter

from tiercluster.common.clock import monotonic
from tiercluster.common.threads import fork_lock
from tiercluster.errors import (
    ErrorCause,
    SerializationError,
    TierclusterError,
    Unavailable,
    public_name,
    with_cause,
)

from .circuit_breaker import CircuitBreaker, is_outage
from .unconfirmed import Unconfirmed
from .unstored import LONG_RUN_S, NOT_CACHED, QUIET_S

NO_ROOM = "no tier could store the value: they are full, failing or too small"

_log = logging.getLogger("tiercluster")


class NotSigned(SerializationError):
    """A value lacks this client's signature, as all values do after a change of the secret.

    Unless ``on_error`` is "raise", the read counts as a miss.
    """


class Unlogged(SerializationError):
    """An error that is counted but not logged, because it is harmless or reported elsewhere."""


class Swallowed:
    """Counts the errors hidden from the caller, and logs the first of each kind in a burst.

    All threads of a client share this object. Only failing calls use it.

    Attributes:
        unconfirmed: The invalidations that are pending because of such errors.
        circuit_breaker: It logs an outage itself, so the errors of an outage are only counted here.
    """

    def __init__(
        self, unconfirmed: Unconfirmed | None = None, circuit_breaker: CircuitBreaker | None = None
    ) -> None:
        self.circuit_breaker = circuit_breaker or CircuitBreaker()
        self.unconfirmed = unconfirmed or Unconfirmed()
        self._counts: Counter[str] = Counter()
        self._last_seen_at: dict[tuple[str, str], float] = {}  # by subject and error name

    def note(
        self, error: TierclusterError, consequence: str = "returned as a miss", subject: str = ""
    ) -> None:
        """Count a hidden error, and log it unless one of its kind occurred in the last QUIET_S.

        Args:
            error: The error that the caller will not see.
            consequence: What happened instead of raising, for the log.
            subject: The affected cached function, if any. Each function's errors are logged
                separately.
        """
        # Break the reference cycle that would keep the call's arguments alive.
        error.__traceback__ = None

        now = monotonic()
        error_name = public_name(error)
        with fork_lock():
            self._counts[error_name] += 1
            if isinstance(error, Unlogged):
                return
            last_seen_at = self._last_seen_at.get((subject, error_name))
            self._last_seen_at[subject, error_name] = now

        is_repetition = last_seen_at is not None and now - last_seen_at < QUIET_S
        is_known_outage = self.circuit_breaker.is_open and is_outage(error)
        if not is_repetition and not is_known_outage:
            _log_swallowed_error(error, consequence, subject)

    def note_unstored(
        self, error: TierclusterError, function: str, *, cost_s: float, count: int = 1
    ) -> None:
        """Count the error that has kept results from being stored, and warn of costly ones.

        Args:
            error: The error that the caller will not see.
            function: The name of the function that has computed the results.
            cost_s: How long they took to compute in all.
            count: Their number.
        """
        if cost_s < LONG_RUN_S or isinstance(error, Unlogged):
            self.note(error, NOT_CACHED, function)
            return

        error.__traceback__ = None
        with fork_lock():
            self._counts[public_name(error)] += 1
        self.circuit_breaker.unstored.report(function, str(error), cost_s=cost_s, count=count)

    def counts(self) -> dict[str, int]:
        with fork_lock():
            return dict(self._counts)


def _log_swallowed_error(error: TierclusterError, consequence: str, subject: str) -> None:
    """Log an error and its consequence on one line, under the name of its cached function."""
    if subject:
        prefix = f"{subject}: {consequence}: "
        suffix = ""
    else:
        prefix = f"{public_name(error)}: "
        suffix = f" ({consequence}; further errors are only counted in client.stats())"

    single_line = " ".join(str(error).split())
    _log.warning("%s%s%s", prefix, single_line, suffix)


def no_room_error() -> Unavailable:
    """Build the error for a value that no tier could store."""
    return with_cause(Unavailable(NO_ROOM), ErrorCause.NO_ROOM)
