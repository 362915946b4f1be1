"""The process of one member of a machine: ``python -m tiercluster.node.workers.member ID``.

An ordinary node, which only `cli/run/machine.py` starts. Its input begins with its settings, and
with how much disk it is lent; each further byte is an order, and the end of the input stops it. Its
output has the lines ``http ADDRESS`` and ``alive``, then ``weight W`` and ``ready``, or
``error TEXT``.

Health checks go through these pipes, as every user of the machine could crowd a port, and so have
the process killed.
"""

from __future__ import annotations

import os
import pickle
import signal
import sys
import threading
import time
from contextlib import suppress
from enum import IntEnum

from tiercluster.node.settings import NodeSettings

from .process import Dismissed, Node, StartError, WrongSettings, run_node

END_LOAN = b"\n"  # the order to give back the disk space that the member was lent
IS_ALIVE = b"?"  # the order to answer a health check
ALIVE = "alive"  # the answer, unless a worker hangs
VOTER = "voter"  # follows ``ready``, if the member is one
WEIGHT = "weight"  # said before ``ready``, with the weight that the member has joined with
AGAIN_S = 0.1


class Exit(IntEnum):
    """The exit codes by which a member's process tells its supervisor why it has ended."""

    DONE = 0  # with its cluster, or with its supervisor
    FAILED = 1
    WRONG_SETTINGS = 2
    CANNOT_START = 3
    DISMISSED = 4
    TERMINATED = 5  # cleanly, on SIGTERM


def main() -> Exit:
    # A terminal signals the whole group, and the supervisor passes on what it means.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        with open(0, "rb", buffering=0, closefd=False) as pipe:
            settings, lent_bytes = pickle.load(pipe)  # noqa: S301 - from our parent
    except (EOFError, pickle.UnpicklingError):  # the supervisor is gone
        return Exit.DONE
    try:
        return _run(settings, lent_bytes)
    except StartError as error:
        _say(f"error {error}")
        codes = {WrongSettings: Exit.WRONG_SETTINGS, Dismissed: Exit.DISMISSED}
        return codes.get(type(error), Exit.CANNOT_START)


def _run(settings: NodeSettings, lent_bytes: int) -> Exit:
    terminated = threading.Event()
    attended: Node

    def attend(node: Node) -> None:
        nonlocal attended
        attended = node

        # A second SIGTERM means nothing: systemd may signal the nodes beside their supervisor.
        def stop(number: int, frame: object) -> None:
            if not node.control.is_stopping:
                terminated.set()
                node.stop()

        signal.signal(signal.SIGTERM, stop)
        signal.signal(signal.SIGHUP, node.on_hangup)
        node.lend_disk(lent_bytes)
        threading.Thread(target=_read_input, args=(node,), name="stdin", daemon=True).start()
        _say(f"http {node.http_address}")
        _say(ALIVE)

    def announce(is_voter: bool) -> None:
        _say(f"{WEIGHT} {attended.control.weight}")
        _say(f"ready {VOTER}" if is_voter else "ready")

    if run_node(settings, announce, attend):
        return Exit.FAILED
    return Exit.TERMINATED if terminated.is_set() else Exit.DONE


def _read_input(node: Node) -> None:
    while order := os.read(0, 1):
        if order == IS_ALIVE and node.control.is_alive():
            _say(ALIVE)
        while order == END_LOAN and not node.lend_disk(0):
            time.sleep(AGAIN_S)
    node.stop()


def _say(line: str) -> None:
    with suppress(OSError):  # the supervisor is gone
        os.write(1, f"{' '.join(line.split())}\n".encode(errors="replace"))


if __name__ == "__main__":
    sys.exit(main())
