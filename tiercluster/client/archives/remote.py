"""Uploads and downloads archives at fsspec URLs, such as ``s3://bucket/results.zip``.

The reasons: docs/design/local-store.md#archives.
"""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import IO, Any, Final

from tiercluster.common.urls import redact, redact_all
from tiercluster.errors import ArchiveError

CHUNK_BYTES: Final = 8 * 2**20  # copied at a time; the file system may buffer a larger block

_URL_START = re.compile(r"(\w+::)*[A-Za-z][\w+.-]+://")  # a single letter would be a drive


def is_url(location: object) -> bool:
    """Return whether the location of an archive is a URL rather than a local path."""
    return bool(_URL_START.match(str(location)))


def temporary_name() -> str:
    """Return a unique file name for an archive that is still being written."""
    return f".tiercluster-{os.urandom(8).hex()}.tmp"


class RemoteFile:
    """A file at an fsspec URL. Every failure is an `ArchiveError` without the URL's secrets.

    Attributes:
        name: The URL without its secrets, for messages.
    """

    def __init__(self, url: str) -> None:
        self.name = redact(url)
        self._has_secrets = self.name != url
        with self._translating_errors("open"):
            import fsspec  # noqa: PLC0415 - it is optional

            # An instance that the program has used before could have outdated listings.
            self._fs, self._path = fsspec.url_to_fs(url, skip_instance_cache=True)

    def folder_error(self) -> ArchiveError:
        """Return the error for a URL that names a folder."""
        return ArchiveError(f"{self.name} is a folder: name a file, such as results.zip")

    def read_start(self, size_bytes: int) -> bytes:
        """Return the first bytes of the file; none if the file does not exist."""
        with self._translating_errors("write"), suppress(FileNotFoundError):
            if self._size_bytes():
                return bytes(self._fs.cat_file(self._path, start=0, end=size_bytes))
        return b""

    def chunks(self, progress: Callable[[float], object]) -> Iterator[bytes]:
        """Download the file from start to end, and report the fraction that is done."""
        # This selects a plain GET, because many web servers ignore requests for a range.
        options = {"block_size": 0} if "http" in self._fs.protocol else {}
        with self._translating_errors("read"):
            size_bytes = self._size_bytes()
            with self._fs.open(self._path, "rb", **options) as source:
                yield from _chunks(source, size_bytes, progress)

    def replace_with(self, source: IO[bytes], progress: Callable[[float], object]) -> None:
        """Upload ``source`` under a temporary name, and then move it over the remote file."""
        temporary = posixpath.join(posixpath.dirname(self._path), temporary_name())
        if re.search(r"[*?[]", temporary):  # `mv` would take this for a pattern of many files
            raise ArchiveError(f"cannot write {self.name}: choose a folder without *, ? or [")
        size_bytes = source.seek(0, os.SEEK_END)
        source.seek(0)
        with self._translating_errors("write"):
            upload = self._fs.open(temporary, "wb")
            try:
                for chunk in _chunks(source, size_bytes, progress):
                    upload.write(chunk)
                upload.close()
                if self._fs.size(temporary) != size_bytes:
                    raise ArchiveError(f"cannot write {self.name}: the upload is incomplete")
                self._fs.mv(temporary, self._path)
            except BaseException:
                self._abandon(upload, temporary)
                raise

    def _abandon(self, upload: Any, path: str) -> None:
        """Remove an unfinished upload, as far as the server can still be reached."""
        # Closing one of fsspec's buffered files would publish what it has so far, and the garbage
        # collector closes files too. Other kinds of files lack these two members.
        with suppress(Exception):
            upload.closed = True
            upload.discard()
        with suppress(Exception):
            upload.close()
        with suppress(Exception):
            self._fs.rm_file(path)

    def _size_bytes(self) -> int:
        """Return the size of the remote file, or 0 if the server does not tell it."""
        info = self._fs.info(self._path)
        if info["type"] == "directory":
            raise self.folder_error()
        return int(info["size"] or 0)

    @contextmanager
    def _translating_errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except ArchiveError:
            raise
        except Exception as error:  # noqa: BLE001 - each file system has exceptions of its own
            # A traceback would print the cause, which may quote the URL.
            raise ArchiveError(f"cannot {action} {self.name}: {self._reason(error)}") from None

    def _reason(self, error: BaseException) -> str:
        cause = error.__cause__
        match error:
            case ImportError() if isinstance(cause, ImportError):
                return self._reason(cause)
            case ModuleNotFoundError(name="fsspec"):
                return "URLs need fsspec and the store's driver, as in `pip install fsspec s3fs`"
            case ModuleNotFoundError(name=module):
                return f"this kind of URL needs the package {module}, which is not installed"
            case FileNotFoundError() if isinstance(cause, OSError):  # HTTP wraps every failure
                return self._reason(cause)
            case FileNotFoundError() if status := getattr(cause, "status", None):
                return f"the server has answered with HTTP status {status}"
            case FileNotFoundError():
                return "no such file, folder or bucket"
            case PermissionError():
                return "access denied: check your credentials for the store, and their rights"
            case NotImplementedError():
                return "this kind of file system does not support that"
            case OSError(errno=int(number)) if self._has_secrets:
                return f"{type(error).__name__}: {os.strerror(number)}"
            case _ if self._has_secrets:  # the text could quote any piece of them, in any encoding
                return f"{type(error).__name__} (details are hidden, as the URL may hold a secret)"
        return redact_all(str(error)) or type(error).__name__


def _chunks(
    source: IO[bytes], size_bytes: int, progress: Callable[[float], object]
) -> Iterator[bytes]:
    done_bytes = 0
    while chunk := source.read(CHUNK_BYTES):
        yield chunk
        done_bytes += len(chunk)
        progress(min(done_bytes / size_bytes, 1.0) if size_bytes else 0.0)
