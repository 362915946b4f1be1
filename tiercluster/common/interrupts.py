"""Keeps KeyboardInterrupt and SystemExit from being taken for a library's error."""

from __future__ import annotations

MAX_CAUSES = 16  # a chain of causes may be a cycle


def raise_wrapped_interrupt(error: BaseException) -> None:
    """Raise the KeyboardInterrupt or SystemExit that has caused this error, if one has.

    Some libraries, such as cbor2, wrap whatever their callbacks raise.
    """
    for _ in range(MAX_CAUSES):
        if error.__cause__ is None:
            return
        error = error.__cause__
        if isinstance(error, KeyboardInterrupt | SystemExit):
            raise error from None
