"""A bounded message queue with many writing threads and one reader, which a pipe wakes up."""

from __future__ import annotations

import contextlib
import os
import select
import signal
from collections import deque
from collections.abc import Iterator

from tiercluster.common.clock import awake_time


class Inbox[M]:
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
        self._is_woken = False
        self._is_closed = False

    def fileno(self) -> int:
        """Return a file descriptor that becomes readable when messages may be waiting."""
        return self._read_fd

    def __len__(self) -> int:
        return len(self._messages)

    def tell(self, message: M) -> bool:
        """Enqueue a message; False when full or closed. Any thread may call this."""
        if not self.tell_quietly(message):
            return False
        if not self._is_woken:
            self._wake()
        return True

    def tell_quietly(self, message: M) -> bool:
        """Enqueue a message that is not urgent, like `tell` but without waking the reader."""
        if self._is_closed or len(self._messages) >= self._limit:
            return False
        self._messages.append(message)
        return True

    def _wake(self) -> None:
        self._is_woken = True
        # If the pipe is full, the reader is already being woken.
        with contextlib.suppress(BlockingIOError):
            os.write(self._write_fd, b"\0")

    def drain(self, most: int = 1000) -> list[M]:
        """Remove and return up to ``most`` messages, oldest first. Only the reader may do so."""
        with contextlib.suppress(BlockingIOError):
            os.read(self._read_fd, 4096)  # Discard the wake-up bytes.

        # Writers skip the wake-up while `_is_woken` is set. So clear that flag before taking the
        # messages, or a wake-up could be lost:
        # 1. The reader takes the last message, while the flag is still set.
        # 2. A writer adds a message, sees the flag, and does not wake the reader.
        # 3. The reader clears the flag and sleeps, with that message in the inbox.
        self._is_woken = False
        messages: list[M] = []
        while self._messages and len(messages) < most:
            messages.append(self._messages.popleft())

        if self._messages:  # Make the reader come back for the rest.
            self._wake()
        return messages

    def receive(self, timeout_s: float | None = None) -> M | None:
        """Remove and return the oldest message, or None if none comes within ``timeout_s``.

        Only the reader may call this.
        """
        deadline = None if timeout_s is None else awake_time() + timeout_s
        poll = select.poll()
        poll.register(self._read_fd, select.POLLIN)

        while True:
            if deadline is None:
                remaining_ms = None
            else:
                remaining_ms = 1000 * max(0.0, deadline - awake_time())
            poll.poll(remaining_ms)

            messages = self.drain(most=1)
            if messages:
                return messages[0]
            if remaining_ms == 0.0:
                return None

    @contextlib.contextmanager
    def woken_by_signals(self) -> Iterator[None]:
        """Wake the reader, which must be the main thread, on every signal.

        Python runs signal handlers only in that thread, but the system may deliver the signal to
        another one, or just before the main thread sleeps. A message from the handler would then
        wait until something else arrives.
        """
        previous_fd = signal.set_wakeup_fd(self._write_fd, warn_on_full_buffer=False)
        try:
            yield
        finally:
            signal.set_wakeup_fd(previous_fd)

    def close(self) -> None:
        """Refuse all later messages: the reader is gone."""
        self._is_closed = True

    def __del__(self) -> None:
        # The pipe is closed here rather than in close(). A writer may just have seen the inbox
        # open, and must not write to a descriptor that has been reused for something else.
        os.close(self._read_fd)
        os.close(self._write_fd)
