"""The cold process: ``python -m tiercluster.node.cold COMMANDS FAULTS CONNECTIONS DIR DATA ID``.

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
    # The node decides when this process exits, even if a terminal signals the whole group.
    for number in STOP_AND_RELOAD:
        signal.signal(number, signal.SIG_IGN)
    keep_free_pages(BUFFER_BYTES)
    commands, faults, connections, directory, data, node = sys.argv[1:]
    ends = socket(fileno=int(commands)), socket(fileno=int(faults))
    worker = ColdWorker(directory, *ends, data, socket(fileno=int(connections)), node)
    code = 1
    try:
        worker.run()
        code = 0
    finally:
        if code:
            log_crash()
        os._exit(code)  # do not wait for a thread that is stuck on the disk


def log_crash() -> None:
    """Add the current exception to the node's log, without the cost of importing structlog."""
    text = traceback.format_exc()
    line = {"event": "cold_process_crashed", "level": "error", "exception": text}
    sys.stderr.write(text if sys.stderr.isatty() else f"{json.dumps(line)}\n")
    sys.stderr.flush()


if __name__ == "__main__":
    main()
