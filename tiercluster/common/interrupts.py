"""Keeps KeyboardInterrupt and SystemExit from being taken for a library's error."""

from __future__ import annotations

MAX_CAUSES = 16  # a chain of causes may be a cycle


def raise_wrapped_interrupt(error: BaseException) -> None:
    """Raise the cause of this error if that is no Exception, such as a KeyboardInterrupt.

    Some libraries, such as cbor2, wrap whatever their callbacks raise.
    """
    for _ in range(MAX_CAUSES):
        if error.__cause__ is None:
            return
        error = error.__cause__
        if not isinstance(error, Exception):
            raise error from None
