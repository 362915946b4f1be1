"""A bounded inbox: many threads write, one reads, and a descriptor wakes the reader."""

from __future__ import annotations

import contextlib
import os
import select
import signal
from collections import deque
from collections.abc import Iterator
from typing import Generic, TypeVar

from tiercluster.common.clock import awake_time

M = TypeVar("M")


class Inbox(Generic[M]):
    """Holds at most ``limit`` messages; when full, `tell` drops the message and returns False.

    A wake byte is written only if the reader has not been woken since it last drained, so a burst
    costs one system call.
    """

    def __init__(self, limit: int) -> None:
        self._messages: deque[M] = deque()
        self._limit = limit
        self._read_fd, self._write_fd = os.pipe()
        os.set_blocking(self._read_fd, False)
        os.set_blocking(self._write_fd, False)
        self._woken = False
        self._closed = False

    def fileno(self) -> int:
        """Return a file descriptor that becomes readable when messages may be waiting."""
        return self._read_fd

    def __len__(self) -> int:
        return len(self._messages)

    def tell(self, message: M) -> bool:
        """Enqueue a message; False when full or closed. Any thread may call this."""
        if not self.tell_quietly(message):
            return False
        if not self._woken:
            self._wake()
        return True

    def tell_quietly(self, message: M) -> bool:
        """Enqueue a message that is not urgent, like `tell` but without waking the reader."""
        if self._closed or len(self._messages) >= self._limit:
            return False
        self._messages.append(message)
        return True

    def _wake(self) -> None:
        self._woken = True
        # If the pipe is full, the reader is already being woken.
        with contextlib.suppress(BlockingIOError):
            os.write(self._write_fd, b"\0")

    def drain(self, most: int = 1000) -> list[M]:
        """Remove and return up to ``most`` messages, oldest first. Only the reader may do so."""
        with contextlib.suppress(BlockingIOError):
            os.read(self._read_fd, 4096)
        # The flag is cleared before the messages are taken. The other way round:
        # 1. The reader takes the last message; the flag is still set.
        # 2. A writer adds one, sees the flag, and writes no byte.
        # 3. The reader clears the flag and sleeps, with that message in the inbox.
        self._woken = False
        taken: list[M] = []
        while self._messages and len(taken) < most:
            taken.append(self._messages.popleft())
        if self._messages:
            self._wake()
        return taken

    def receive(self, timeout_s: float | None = None) -> M | None:
        """Remove and return the oldest message, or None if none comes within ``timeout_s``.

        Only the reader may call this.
        """
        deadline = None if timeout_s is None else awake_time() + timeout_s
        poll = select.poll()
        poll.register(self._read_fd, select.POLLIN)
        while True:
            left_s = None if deadline is None else max(0.0, deadline - awake_time())
            poll.poll(None if left_s is None else 1000 * left_s)
            taken = self.drain(most=1)
            if taken:
                return taken[0]
            if left_s == 0.0:
                return None

    @contextlib.contextmanager
    def woken_by_signals(self) -> Iterator[None]:
        """Wake the reader, which must be the main thread, on every signal.

        Python runs signal handlers only in that thread, but the system may deliver the signal to
        another one, or just before the main thread sleeps. A message from the handler would then
        wait until something else arrives.
        """
        before = signal.set_wakeup_fd(self._write_fd, warn_on_full_buffer=False)
        try:
            yield
        finally:
            signal.set_wakeup_fd(before)

    def close(self) -> None:
        """Refuse all later messages: the reader is gone."""
        self._closed = True

    def __del__(self) -> None:
        # Not in close(): a writer between its check and its write must not hit a reused descriptor.
        os.close(self._read_fd)
        os.close(self._write_fd)
