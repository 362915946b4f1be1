"""Uploads and downloads archives at fsspec URLs, such as ``s3://bucket/results.zip``.

docs/design/local-store.md#archives explains the design.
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
FILE_MODE: Final = 0o600  # An archive is as private as the cache that it comes from.

_URL_START = re.compile(r"(\w+::)*[A-Za-z][\w+.-]+://")  # a single letter would be a drive


def is_url(location: object) -> bool:
    """Return whether the location of an archive is a URL rather than a local path."""
    return bool(_URL_START.match(str(location)))


def temporary_name() -> str:
    """Return a unique file name for an archive that is still being written."""
    return f".tiercluster-{os.urandom(8).hex()}.tmp"


class RemoteFile:
    """A file at an fsspec URL.

    Every failure is raised as an `ArchiveError`, which hides any password or token in the URL.

    Attributes:
        name: The URL without its secrets, for messages.
    """

    def __init__(self, url: str) -> None:
        self.name = redact(url)
        self._has_secrets = self.name != url
        with self._translating_errors("open"):
            import fsspec  # noqa: PLC0415 - it is optional

            # A cached file system instance could have outdated directory listings.
            self._fs, self._path = fsspec.url_to_fs(url, skip_instance_cache=True)
            self._is_local = isinstance(self._fs, fsspec.get_filesystem_class("file"))

    def folder_error(self) -> ArchiveError:
        """Return the error for a URL that names a folder."""
        return ArchiveError(f"{self.name} is a folder: pass a file name, such as results.zip")

    def read_start(self, size_bytes: int) -> bytes:
        """Return the first bytes of the file, or no bytes if the file does not exist."""
        with self._translating_errors("write"), suppress(FileNotFoundError):
            if self._size_bytes():
                return bytes(self._fs.cat_file(self._path, start=0, end=size_bytes))
        return b""

    def read_chunks(self, progress: Callable[[float], object]) -> Iterator[bytes]:
        """Download the file from start to end, and report the fraction that is done."""
        # A block size of 0 selects a plain GET, because many web servers ignore range requests.
        options = {"block_size": 0} if "http" in self._fs.protocol else {}

        with self._translating_errors("read"):
            size_bytes = self._size_bytes()
            with self._fs.open(self._path, "rb", **options) as source:
                yield from _read_with_progress(source, size_bytes, progress)

    def replace_with(self, source: IO[bytes], progress: Callable[[float], object]) -> None:
        """Upload ``source`` under a temporary name, and then move it over the remote file."""
        temporary_path = posixpath.join(posixpath.dirname(self._path), temporary_name())
        if re.search(r"[*?[]", temporary_path):  # `mv` would treat the path as a glob pattern
            raise ArchiveError(f"cannot write {self.name}: choose a folder without *, ? or [")

        size_bytes = source.seek(0, os.SEEK_END)
        source.seek(0)

        with self._translating_errors("write"):
            upload = self._fs.open(temporary_path, "wb")
            try:
                if self._is_local:  # Other stores have permissions of their own.
                    self._fs.chmod(temporary_path, FILE_MODE)
                for chunk in _read_with_progress(source, size_bytes, progress):
                    upload.write(chunk)
                upload.close()

                if self._fs.size(temporary_path) != size_bytes:
                    raise ArchiveError(
                        f"cannot write {self.name}: the upload is incomplete; try the export again"
                    )
                self._fs.mv(temporary_path, self._path)
            except BaseException:
                self._discard_upload(upload, temporary_path)
                raise

    def _discard_upload(self, upload: Any, path: str) -> None:
        """Remove an unfinished upload. Errors are ignored, as the server may be unreachable."""
        # Closing one of fsspec's buffered files would publish what it has so far. Mark it as closed
        # instead, so that not even the garbage collector does that.
        with suppress(Exception):
            upload.closed = True
            upload.discard()

        # Other kinds of files do not support that, and have to be closed and deleted.
        with suppress(Exception):
            upload.close()
        with suppress(Exception):
            self._fs.rm_file(path)

    def _size_bytes(self) -> int:
        """Return the size of the remote file, or 0 if the server does not report it."""
        info = self._fs.info(self._path)
        if info["type"] == "directory":
            raise self.folder_error()
        return int(info["size"] or 0)

    @contextmanager
    def _translating_errors(self, action: str) -> Iterator[None]:
        """Turn any failure of the block into an ArchiveError that says "cannot <action> <URL>"."""
        try:
            yield
        except ArchiveError:
            raise
        except Exception as error:  # noqa: BLE001 - each file system has exceptions of its own
            reason = self._describe_error(error)
            # Drop the original exception, because a traceback could reveal secrets in the URL.
            raise ArchiveError(f"cannot {action} {self.name}: {reason}") from None

    def _describe_error(self, error: BaseException) -> str:
        """Explain an error from fsspec to the user, without revealing any secret in the URL."""
        cause = error.__cause__
        match error:
            case ImportError() if isinstance(cause, ImportError):  # the cause names the package
                return self._describe_error(cause)
            case ModuleNotFoundError(name="fsspec"):
                return "URLs need fsspec and the store's driver, as in `pip install fsspec s3fs`"
            case ModuleNotFoundError(name=module):
                return f"this kind of URL needs the package {module}, which is not installed"
            case FileNotFoundError():
                return self._describe_missing_file(cause)
            case PermissionError():
                return "access denied: check your credentials for the store, and their permissions"
            case NotImplementedError():
                return "this kind of file system does not support that"

        error_name = type(error).__name__
        if not self._has_secrets:
            return redact_all(str(error)) or error_name

        # The error's own text could quote any part of a secret, in any encoding.
        if isinstance(error, OSError) and isinstance(error.errno, int):
            return f"{error_name}: {os.strerror(error.errno)}"
        return f"{error_name} (details are hidden, as the URL may hold a secret)"

    def _describe_missing_file(self, cause: BaseException | None) -> str:
        """Explain a FileNotFoundError, which fsspec's HTTP driver raises for any failure."""
        if isinstance(cause, OSError):
            return self._describe_error(cause)

        http_status = getattr(cause, "status", None)
        if http_status:
            return f"the server answered with HTTP status {http_status}"
        return "no such file, folder or bucket"


def _read_with_progress(
    source: IO[bytes], size_bytes: int, progress: Callable[[float], object]
) -> Iterator[bytes]:
    """Yield a file's contents in chunks, and report the fraction that is done after each one."""
    done_bytes = 0
    while chunk := source.read(CHUNK_BYTES):
        yield chunk

        done_bytes += len(chunk)
        if size_bytes:
            progress(min(done_bytes / size_bytes, 1.0))
        else:  # the server has not reported the size
            progress(0.0)
