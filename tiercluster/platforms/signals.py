"""Keeps signals from killing a process that has not yet installed its handlers.

A blocked signal stays pending, and is delivered when it is unblocked. A child inherits the mask.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager

if sys.platform == "win32":  # which has neither SIGHUP nor masks
    STOP_AND_RELOAD = signal.SIGINT, signal.SIGTERM
else:
    STOP_AND_RELOAD = signal.SIGINT, signal.SIGTERM, signal.SIGHUP


def defer_reloads() -> None:
    """Keep SIGHUP pending until `accept_reloads`."""
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})


def accept_reloads() -> None:
    """Deliver SIGHUP from now on, including one that arrived while the process was starting."""
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})


@contextmanager
def blocked(*numbers: signal.Signals) -> Iterator[None]:
    """Block these signals in this thread for a ``with`` block. New children inherit the mask."""
    if sys.platform == "win32":
        yield
        return

    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
