"""The process that hashes files for a program; `file_hashes` starts it, and says why.

Its standard input is a socket to the program. Each message is a length and a marshalled list: paths
in a request, and an `Answer` for each in the reply. This module imports nothing from tiercluster,
so that it starts in milliseconds.
"""

from __future__ import annotations

import marshal
import os
import select
import stat
from _socket import SHUT_RDWR, socket
from hashlib import sha256

Answer = tuple[int, int, bytes] | int  # device, inode and hash; or an errno

IDLE_S = 10.0  # without a request, after which the process ends
LENGTH_BYTES = 8
READ_BYTES = 2**18
DIGEST_BYTES = 16


def framed(items: list[bytes] | list[Answer]) -> bytes:
    data = marshal.dumps(items)
    return len(data).to_bytes(LENGTH_BYTES) + data


def receive(link: socket) -> bytes:
    """The next message, still marshalled. EOFError if the other side has ended."""
    return _exactly(link, int.from_bytes(_exactly(link, LENGTH_BYTES)))


def _exactly(link: socket, size_bytes: int) -> bytes:
    data = bytearray()
    while len(data) < size_bytes:
        if not (more := link.recv(min(size_bytes - len(data), READ_BYTES))):
            raise EOFError("it has ended")
        data += more
    return bytes(data)


def main() -> None:
    _detach()
    link = socket(fileno=0)
    try:
        while _is_readable(link, IDLE_S):
            paths = marshal.loads(receive(link))
            link.sendall(framed([_answer(path, link) for path in paths]))
    finally:
        link.shutdown(SHUT_RDWR)  # a fork of the program may have a copy of our end


def _detach() -> None:
    """Keep none of the program's pipes, locks or directories open, and do not stay its child: it
    may wait for all its children."""
    os.closerange(3, max(map(int, os.listdir("/dev/fd"))) + 1)
    os.chdir("/")
    if os.fork():
        os._exit(0)


def _answer(path: bytes, link: socket) -> Answer:
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY), "rb", 0) as file:
            status, hashed = os.fstat(file.fileno()), sha256()
            while stat.S_ISREG(status.st_mode) and (data := os.read(file.fileno(), READ_BYTES)):
                hashed.update(data)
                if _is_readable(link, 0.0):
                    raise EOFError("the program has ended, or was interrupted")
    except OSError as error:
        return error.errno or 0
    return status.st_dev, status.st_ino, hashed.digest()[:DIGEST_BYTES]


def _is_readable(link: socket, timeout_s: float) -> bool:
    return bool(select.select([link], [], [], timeout_s)[0])
