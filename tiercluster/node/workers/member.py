"""The process of one member, on a machine where a supervisor process runs several members.

It is an ordinary node, which `cli/run/machine.py` starts as
``python -m tiercluster.node.workers.member ID``. Its standard input begins with its settings, and
the disk space that it is lent. Each further byte is an order, and the end of the input stops the
node. Its output has the lines ``http ADDRESS`` and ``alive``, then ``weight W`` and ``ready``, or
``error TEXT``.

Health checks go through these pipes, because any user of the machine could flood a port, and so get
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
RETRY_INTERVAL_S = 0.1
STDIN = 0
STDOUT = 1


class Exit(IntEnum):
    """The exit codes by which a member's process tells its supervisor why it has ended."""

    DONE = 0  # with its cluster, or with its supervisor
    FAILED = 1
    WRONG_SETTINGS = 2
    CANNOT_START = 3
    DISMISSED = 4
    TERMINATED = 5  # cleanly, on SIGTERM


def main() -> Exit:
    """Read the settings from the supervisor, run the node, and return why it has ended."""
    # Ctrl+C signals the whole process group. The supervisor decides what it means for the members.
    signal.signal(signal.SIGINT, signal.SIG_IGN)

    try:
        with open(STDIN, "rb", buffering=0, closefd=False) as pipe:
            settings, temporary_disk_bytes = pickle.load(pipe)  # noqa: S301 - from our parent
    except EOFError, pickle.UnpicklingError:  # The supervisor is gone.
        return Exit.DONE

    try:
        return _run(settings, temporary_disk_bytes)
    except StartError as error:
        _tell_supervisor(f"error {error}")
        exit_code_by_error = {WrongSettings: Exit.WRONG_SETTINGS, Dismissed: Exit.DISMISSED}
        return exit_code_by_error.get(type(error), Exit.CANNOT_START)


def _run(settings: NodeSettings, temporary_disk_bytes: int) -> Exit:
    """Run the node until it stops, and report its progress to the supervisor.

    ``temporary_disk_bytes`` is a higher limit for the node's disk use, which applies while keys
    move between the machine's members.
    """
    terminated = threading.Event()
    node: Node  # set by `before_start`

    def on_sigterm(number: int, frame: object) -> None:
        # Ignore a second SIGTERM: systemd may signal the members as well as their supervisor.
        if not node.control.is_stopping:
            terminated.set()
            node.stop()

    def before_start(new_node: Node) -> None:
        nonlocal node
        node = new_node
        signal.signal(signal.SIGTERM, on_sigterm)
        signal.signal(signal.SIGHUP, node.on_hangup)

        node.lend_disk(temporary_disk_bytes)
        threading.Thread(target=_follow_orders, args=(node,), name="stdin", daemon=True).start()
        _tell_supervisor(f"http {node.http_address}")
        _tell_supervisor(ALIVE)

    def announce_ready(is_voter: bool) -> None:
        _tell_supervisor(f"{WEIGHT} {node.control.weight}")
        _tell_supervisor(f"ready {VOTER}" if is_voter else "ready")

    exit_status = run_node(settings, announce_ready, before_start)
    if exit_status != 0:
        return Exit.FAILED
    return Exit.TERMINATED if terminated.is_set() else Exit.DONE


def _follow_orders(node: Node) -> None:
    """Carry out the supervisor's one-byte orders, and stop the node when the input ends."""
    while order := os.read(STDIN, 1):
        if order == IS_ALIVE and node.control.is_alive():
            _tell_supervisor(ALIVE)
        elif order == END_LOAN:
            while not node.lend_disk(0):  # The shard's inbox is full.
                time.sleep(RETRY_INTERVAL_S)
    node.stop()


def _tell_supervisor(line: str) -> None:
    """Write a message to standard output, as a single line."""
    single_line = " ".join(line.split())
    with suppress(OSError):  # The supervisor is gone.
        os.write(STDOUT, f"{single_line}\n".encode(errors="replace"))


if __name__ == "__main__":
    sys.exit(main())
