"""The file objects that `Client.open` and `AsyncClient.open` return.

Each file must be used by one thread or task at a time.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self

from tiercluster.operations.steps import Procedure
from tiercluster.procedures.files import Reading, Writing

# A client's function that runs a procedure. For an `AsyncClient`, it returns a coroutine.
Run = Callable[[Procedure[Any]], Any]

CLOSED_MESSAGE = "I/O operation on closed file"


def as_file(run: Run, stream: Reading | Writing) -> io.BufferedIOBase:
    """Wrap a value that is being read or written in a standard binary file object."""
    if isinstance(stream, Writing):
        return Writer(run, stream)
    return io.BufferedReader(_RawReader(run, stream))


def _is_handling_new_exception(exception_at_open: BaseException | None) -> bool:
    """Return whether an exception is being handled that was raised after a file was opened.

    A file that is opened and closed within one ``except`` block has not failed.
    """
    exception = sys.exception()
    return exception is not None and exception != exception_at_open


class _RawReader(io.RawIOBase):
    """An unbuffered, seekable file that reads a value from the cache."""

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
        chunk = self._run(self._reading.read_some(len(buffer)))
        buffer[: len(chunk)] = chunk
        return len(chunk)

    def readall(self) -> bytes:
        remainder: bytes = self._run(self._reading.read(-1))
        return remainder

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
        self._exception_at_open = sys.exception()
        self._ignore_next_close = False

    def writable(self) -> bool:
        return True

    def write(self, data: Any, /) -> int:
        if self.closed:
            raise ValueError(CLOSED_MESSAGE)
        bytes_written: int = self._run(self._writing.write(data))
        return bytes_written

    def tell(self) -> int:
        return self._writing.position

    def _dealloc_warn(self, wrapper: object) -> None:
        """Ignore the next `close`, which comes from a wrapper that is being garbage collected.

        Wrappers such as `io.TextIOWrapper` call this hook just before they close their file. What
        was written through them may be incomplete, and so must not be stored.
        """
        self._ignore_next_close = True

    def close(self) -> None:
        """Close the file and store what was written, unless an exception is being handled."""
        if self._ignore_next_close:
            self._ignore_next_close = False
            return

        # A wrapper such as TextIOWrapper calls this even if its own ``with`` block has failed.
        self._finish(has_failed=_is_handling_new_exception(self._exception_at_open))

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc_value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._finish(has_failed=exc_value is not None)

    def __del__(self) -> None:
        """Do nothing: the inherited finalizer would close the file and store a partial value."""

    def _finish(self, *, has_failed: bool) -> None:
        """Close the file, and store its contents unless writing them has failed."""
        if self.closed:
            return

        super().close()
        self._exception_at_open = None  # do not keep the exception's traceback alive
        if has_failed:
            self._run(self._writing.discard())
        else:
            self._run(self._writing.commit())


class AsyncFile:
    """A binary file for ``async with``, returned by `AsyncClient.open`. See `Client.open`.

    Attributes:
        closed: Whether the file has been closed.
    """

    def __init__(self, run: Run, stream: Reading | Writing) -> None:
        self._run = run
        self._stream = stream
        self._exception_at_open = sys.exception()
        self.closed = False

    async def read(self, size: int = -1) -> bytes:
        """Read and return the next bytes.

        Args:
            size: The number of bytes to read; fewer are returned only at the end of the file. -1
                reads everything that is left.

        Raises:
            Unavailable: The value is no longer available.
        """
        data: bytes = await self._run(self._require_readable().read(size))
        return data

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Move to another position in a file opened for reading, and return that position.

        Args:
            offset: The position in bytes, relative to ``whence``.
            whence: ``io.SEEK_SET``, ``io.SEEK_CUR`` or ``io.SEEK_END``.
        """
        return self._require_readable().seek(offset, whence)

    def tell(self) -> int:
        """Return the current position, in bytes."""
        return self._stream.position

    async def write(self, data: Any) -> int:
        """Append data to the file, and return the number of bytes written.

        Args:
            data: A bytes-like object.
        """
        stream = self._require_open()
        if not isinstance(stream, Writing):
            raise io.UnsupportedOperation("not writable")
        bytes_written: int = await self._run(stream.write(data))
        return bytes_written

    async def aclose(self) -> None:
        """Close the file and store what was written, unless an exception is being handled."""
        await self._finish(has_failed=_is_handling_new_exception(self._exception_at_open))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc_value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._finish(has_failed=exc_value is not None)

    def _require_open(self) -> Reading | Writing:
        if self.closed:
            raise ValueError(CLOSED_MESSAGE)
        return self._stream

    def _require_readable(self) -> Reading:
        stream = self._require_open()
        if not isinstance(stream, Reading):
            raise io.UnsupportedOperation("not readable")
        return stream

    async def _finish(self, *, has_failed: bool) -> None:
        """Close the file. If it was open for writing, store its contents unless writing failed."""
        was_closed = self.closed
        self.closed = True

        if isinstance(self._stream, Reading):
            self._stream.close()
        elif not was_closed:
            last_step = self._stream.discard() if has_failed else self._stream.commit()
            await self._run(last_step)
