"""Decides which failures of the store a caller sees, and turns the others into misses."""

from __future__ import annotations

from collections.abc import Callable

from tiercluster.errors import NEVER_A_MISS, SerializationError, TierclusterError
from tiercluster.operations.options import Options
from tiercluster.operations.steps import Procedure

from .failures import NotSigned, Swallowed
from .unstored import NOT_CACHED


class ErrorPolicy:
    """Applies a client's ``on_error`` option. Each error that it hides is counted and logged."""

    def __init__(self, options: Options, swallowed: Swallowed) -> None:
        self._options = options
        self._swallowed = swallowed
        self._circuit_breaker = swallowed.circuit_breaker

    def or_miss[T](self, procedure: Procedure[T], fallback: T) -> Procedure[T]:
        """Run a procedure. With ``on_error="miss"``, return ``fallback`` if the cluster fails.

        Mistakes of the caller (InvalidKey, ValueTooLarge, CannotWrite) are still raised.
        """
        try:
            return (yield from procedure)
        except TierclusterError as error:
            if not self.swallow_if_allowed(error):
                raise
            return fallback

    def or_recompute[T](
        self,
        procedure: Procedure[T | None],
        on_unreadable: Callable[[SerializationError], None] | None = None,
    ) -> Procedure[T | None]:
        """Run a read, and turn its failure into a miss so that the caller recomputes the value.

        Args:
            procedure: The read.
            on_unreadable: Gets the error, in place of the log, if the value cannot be decoded.

        Returns:
            The result of the read. None if this client cannot decode the value, or if the store
            has failed and ``on_error`` allows computing instead.
        """
        try:
            return (yield from procedure)
        except SerializationError as error:
            if on_unreadable is None:
                self._swallowed.note(error, "treated as a miss")
            else:
                on_unreadable(error)
        except TierclusterError as error:
            if not self.computes_despite(error):
                raise
        return None

    def best_effort[T](
        self, procedure: Procedure[T], fallback: T, consequence: str = NOT_CACHED, subject: str = ""
    ) -> Procedure[T]:
        """Run optional work, and return ``fallback`` if it fails, whatever ``on_error`` is.

        Args:
            procedure: The work.
            fallback: The result after a failure.
            consequence: What the failure means for the user, for the log.
            subject: The name of the affected cached function, if any, for the log.
        """
        try:
            return (yield from procedure)
        except TierclusterError as error:
            self._circuit_breaker.record_error(error)
            self._swallowed.note(error, consequence, subject)
            return fallback

    def computes_despite(self, error: TierclusterError) -> bool:
        """Return whether to compute the value instead of raising this error; if so, record it."""
        if not self._options.computes_on_error or isinstance(error, NEVER_A_MISS):
            return False
        self._circuit_breaker.record_error(error)
        self._swallowed.note(error, "treated as a miss")
        return True

    def swallow_if_allowed(self, error: TierclusterError) -> bool:
        """Return whether to treat this error as a miss instead of raising it; if so, record it."""
        if isinstance(error, NEVER_A_MISS):
            return False

        if isinstance(error, NotSigned):
            # This is expected after a change of the secret, so only on_error="raise" reports it.
            is_miss = self._options.computes_on_error
        else:
            is_miss = self._options.misses_on_error

        if is_miss:
            self._swallowed.note(error)
        return is_miss
