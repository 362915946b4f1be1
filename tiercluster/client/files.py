"""The files that `Client.open` and `AsyncClient.open` return. Use each from one thread or task."""

from __future__ import annotations

import io
import sys
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self

from tiercluster.calls.files import Reading, Writing
from tiercluster.operations.steps import Procedure

Run = Callable[[Procedure[Any]], Any]  # that of an `AsyncClient` returns a coroutine
CLOSED = "I/O operation on closed file"


def as_file(run: Run, opened: Reading | Writing) -> io.BufferedIOBase:
    if isinstance(opened, Writing):
        return Writer(run, opened)
    return io.BufferedReader(_RawReader(run, opened))


class _RawReader(io.RawIOBase):
    mode = "rb"

    def __init__(self, run: Run, reading: Reading) -> None:
        self._run = run
        self._reading = reading

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        return self._reading.seek(offset, whence)

    def readinto(self, buffer: Any, /) -> int:
        some = self._run(self._reading.read_some(len(buffer)))
        buffer[: len(some)] = some
        return len(some)

    def readall(self) -> bytes:
        rest: bytes = self._run(self._reading.read(-1))
        return rest

    def close(self) -> None:
        self._reading.close()
        super().close()


class Writer(io.BufferedIOBase):
    """A writable file that stores its contents in the cache when it is closed without an error.

    Nothing is stored if the file is garbage collected, or closed because of an exception.
    """

    mode = "wb"

    def __init__(self, run: Run, writing: Writing) -> None:
        self._run = run
        self._writing = writing
        self._opened_during = sys.exception()
        self._skips_close = False

    def writable(self) -> bool:
        return True

    def write(self, data: Any, /) -> int:
        if self.closed:
            raise ValueError(CLOSED)
        count: int = self._run(self._writing.write(data))
        return count

    def tell(self) -> int:
        return self._writing.position

    def _dealloc_warn(self, wrapper: object) -> None:
        """Ignore the next `close`, which comes from a wrapper that is being garbage collected.

        The wrappers of `io` call this hook first. What was written through them may be incomplete.
        """
        self._skips_close = True

    def close(self) -> None:
        if self._skips_close:
            self._skips_close = False
            return
        # A wrapper, such as a TextIOWrapper, closes its file also when its own block fails.
        self._end(has_failed=sys.exception() not in (None, self._opened_during))

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._end(has_failed=error is not None)

    def __del__(self) -> None:
        """Do nothing: the inherited finalizer would close the file and store a partial value."""

    def _end(self, *, has_failed: bool) -> None:
        if not self.closed:
            super().close()
            self._opened_during = None
            self._run(self._writing.discard() if has_failed else self._writing.commit())


class AsyncFile:
    """A binary file for ``async with``, returned by `AsyncClient.open`. See `Client.open`.

    Attributes:
        closed: Whether the file has been closed.
    """

    def __init__(self, run: Run, opened: Reading | Writing) -> None:
        self._run = run
        self._opened = opened
        self._opened_during = sys.exception()
        self.closed = False

    async def read(self, size: int = -1) -> bytes:
        """Read and return the next bytes.

        Args:
            size: The number of bytes to read; fewer are returned only at the end of the file. -1
                reads everything that is left.

        Raises:
            Unavailable: The value is no longer available.
        """
        found: bytes = await self._run(self._reading().read(size))
        return found

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Move to another position in a file opened for reading, and return that position.

        Args:
            offset: The position in bytes, relative to ``whence``.
            whence: ``io.SEEK_SET``, ``io.SEEK_CUR`` or ``io.SEEK_END``.
        """
        return self._reading().seek(offset, whence)

    def tell(self) -> int:
        """Return the current position, in bytes."""
        return self._opened.position

    async def write(self, data: Any) -> int:
        """Append data to the file, and return the number of bytes written.

        Args:
            data: A bytes-like object.
        """
        if not isinstance(writing := self._open(), Writing):
            raise io.UnsupportedOperation("not writable")
        count: int = await self._run(writing.write(data))
        return count

    async def aclose(self) -> None:
        """Close the file and store what was written, unless an exception is being handled."""
        await self._end(has_failed=sys.exception() not in (None, self._opened_during))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self._end(has_failed=error is not None)

    def _open(self) -> Reading | Writing:
        if self.closed:
            raise ValueError(CLOSED)
        return self._opened

    def _reading(self) -> Reading:
        if not isinstance(reading := self._open(), Reading):
            raise io.UnsupportedOperation("not readable")
        return reading

    async def _end(self, *, has_failed: bool) -> None:
        opened = self._opened
        was_closed, self.closed = self.closed, True
        if isinstance(opened, Reading):
            opened.close()
        elif not was_closed:
            await self._run(opened.discard() if has_failed else opened.commit())
