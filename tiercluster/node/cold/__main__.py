"""The entry point of the cold process, which does all of a node's disk I/O for the cold tier.

    python -m tiercluster.node.cold COMMANDS FAULTS CONNECTIONS DIR DATA ID

The first three arguments are socket descriptors. Only `node/workers/cold.py` starts it.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import traceback
from socket import socket

from tiercluster.platforms.heap import keep_free_pages
from tiercluster.platforms.signals import STOP_AND_RELOAD

from .process import ColdWorker

BUFFER_BYTES = 8 * 2**20  # enough for all copies of one command's blocks


def main() -> None:
    """Serve the node's commands until it stops us or goes away, and then exit the process."""
    # The node decides when this process exits, even if a terminal signals the whole group.
    for signal_number in STOP_AND_RELOAD:
        signal.signal(signal_number, signal.SIG_IGN)
    keep_free_pages(BUFFER_BYTES)  # Have the allocator keep this much freed memory for reuse.

    # The node passes three sockets: for commands, simulated faults, and clients' connections.
    commands_fd, faults_fd, connections_fd, directory, data_directory, node = sys.argv[1:]
    worker = ColdWorker(
        directory,
        commands=socket(fileno=int(commands_fd)),
        faults=socket(fileno=int(faults_fd)),
        data=data_directory,
        connections=socket(fileno=int(connections_fd)),
        node=node,
    )

    exit_code = 1
    try:
        worker.run()
        exit_code = 0
    finally:
        if exit_code != 0:
            log_crash()
        os._exit(exit_code)  # do not wait for a thread that is stuck on the disk


def log_crash() -> None:
    """Add the current exception to the node's log, without the cost of importing structlog."""
    text = traceback.format_exc()
    line = {"event": "cold_process_crashed", "level": "error", "exception": text}
    sys.stderr.write(text if sys.stderr.isatty() else f"{json.dumps(line)}\n")
    sys.stderr.flush()


if __name__ == "__main__":
    main()
