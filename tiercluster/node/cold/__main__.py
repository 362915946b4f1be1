"""The cold process: ``python -m tiercluster.node.cold COMMANDS FAULTS DIR DATA``.

The first two arguments are socket descriptors. Only `node/workers/cold.py` starts it.
"""

from __future__ import annotations

import os
import signal
import sys
from socket import socket

from tiercluster.node.heap import keep_free_pages

from .process import ColdWorker

BUFFER_BYTES = 8 * 2**20  # enough for all copies of one command's blocks


def main() -> None:
    # The node decides when this process exits, even if a terminal signals the whole group.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    keep_free_pages(BUFFER_BYTES)
    commands, faults, directory, data = sys.argv[1:]
    ends = socket(fileno=int(commands)), socket(fileno=int(faults))
    worker = ColdWorker(directory, *ends, data)
    code = 1
    try:
        worker.run()
        code = 0
    finally:
        if code:
            sys.excepthook(*sys.exc_info())
            sys.stderr.flush()
        os._exit(code)  # do not wait for a thread that is stuck on the disk


if __name__ == "__main__":
    main()
