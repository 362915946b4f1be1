"""Interrupts a client at each of its lines during some work, as signal handlers,
destructors and time limits do: `python interrupting.py ADDRESS cut|again EVERY`.

"cut" raises an exception there, "again" calls the same client from there. EVERY 5 takes each
fifth line.
"""

from __future__ import annotations

import faulthandler
import gc
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any

from tiercluster import Client

FoundIn = tuple[str, int]
HANG_S = 120  # for each interruption; the time for all of them depends on the host


class Cut(BaseException):
    """Of a soft time limit."""


def at_lines(found: Callable[[FoundIn], object], work: Callable[[], object]) -> None:
    """Report each line of the client that ``work`` runs in this thread."""

    def trace(frame: FrameType, event: str, arg: object) -> Any:
        name = frame.f_code.co_filename
        if "tiercluster/cluster" not in name:
            return None
        if event == "line":
            found((name, frame.f_lineno))
        return trace

    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(None)


def interrupt(place: FoundIn, action: Callable[[], object], work: Callable[[], object]) -> None:
    """Do ``action`` when ``work`` comes to this place for the first time."""

    def found(here: FoundIn) -> None:
        if here == place:
            sys.settrace(None)
            action()

    with suppress(Cut):
        at_lines(found, work)


def cut() -> None:
    raise Cut


def descriptors() -> int:
    gc.collect()
    return len(os.listdir("/proc/self/fd" if os.path.exists("/proc/self/fd") else "/dev/fd"))


def use(client: Client, name: str) -> None:
    """``name`` is not reused: a call that is cut short while it is granted a lock leaves it
    behind."""
    client.set("k", 1)
    client.get("k")
    client.get_many(["k", "l"])
    client.get_or_set(name, lambda: [1], lock=True)
    client.delete("k")


def use_twice(client: Client) -> None:
    """A write, and then reads: the value must be the one written."""
    client.set("x", 1)
    assert client.get("x") == 1


def main(address: str, kind: str, every: int) -> None:
    def work(place: FoundIn | None = None) -> None:
        faulthandler.dump_traceback_later(HANG_S, exit=True)
        with Client(address, timeout=30) as client:
            name = f"{kind} {place}"
            if place is None:
                use(client, name)
            else:
                action = cut if kind == "cut" else partial(use_twice, client)
                interrupt(place, action, partial(use, client, name))
            use_twice(client)

    places: dict[FoundIn, None] = {}
    at_lines(places.setdefault, work)
    before = descriptors()
    for place in list(places)[::every]:
        work(place)
    print(f"{len(places) > 300} {descriptors() - before}")


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
