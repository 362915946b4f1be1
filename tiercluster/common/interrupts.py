"""Keeps Ctrl-C, an exit and a signal handler's exception from being taken for a library's error."""

from __future__ import annotations

import os
from pathlib import Path
from traceback import walk_tb
from types import FrameType

MAX_CAUSES = 16  # a chain of causes may be a cycle
PACKAGE = f"{Path(__file__).parents[1]}{os.sep}"


def raise_wrapped_interrupt(error: BaseException) -> None:
    """Raise this error, or a cause of it, if that is an interrupt.

    Some libraries, such as cbor2, wrap whatever their callbacks raise.
    """
    for _ in range(MAX_CAUSES):
        if is_interrupt(error):
            raise error from None
        if error.__cause__ is None:
            return
        error = error.__cause__


def is_interrupt(error: BaseException) -> bool:
    """Return whether an error is no Exception, or comes from a signal handler."""
    frames = (frame for frame, _ in walk_tb(error.__traceback__))
    return not isinstance(error, Exception) or any(map(is_signal_handler, frames))


def is_signal_handler(frame: FrameType) -> bool:
    """Return whether a frame runs a signal handler, such as one for a job's time limit.

    A handler is recognized by its argument, which is the interrupted frame.
    """
    if is_ours(frame) or frame.f_back is None:
        return False

    interrupted_frame = frame.f_back
    for value in list(frame.f_locals.values()):
        if value is interrupted_frame:
            return True
        if type(value) is tuple and value and value[-1] is interrupted_frame:  # in ``*args``
            return True
    return False


def is_ours(frame: FrameType) -> bool:
    """Return whether a frame runs code of this library."""
    return frame.f_code.co_filename.startswith(PACKAGE)
