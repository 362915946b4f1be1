"""The kinds of tier failure, and which of them count against the tier."""

from __future__ import annotations

import errno
from dataclasses import dataclass
from enum import StrEnum


class FailureKind(StrEnum):
    """Why an operation on a tier has failed. Those in COUNTED_KINDS can trip the tier's breaker."""

    IO_ERROR = "io_error"  # EIO and similar errors
    NO_SPACE = "no_space"  # ENOSPC below the tier's own limit
    READ_ONLY = "read_only"  # EROFS, EACCES, EPERM
    GONE = "gone"  # its directory or file is missing
    CORRUPT = "corrupt"  # a checksum mismatch, or a damaged store
    TIMEOUT = "timeout"  # the tier's own deadline was missed
    DEAD = "dead"  # its worker died
    SHED = "shed"  # its inbox was full: overload, never counts
    TOO_LARGE = "too_large"  # never counts


COUNTED_KINDS: frozenset[FailureKind] = frozenset(FailureKind) - {
    FailureKind.SHED,
    FailureKind.TOO_LARGE,
}

_BY_ERRNO: dict[int, FailureKind] = {
    errno.ENOSPC: FailureKind.NO_SPACE,
    errno.EDQUOT: FailureKind.NO_SPACE,
    errno.EROFS: FailureKind.READ_ONLY,
    errno.EACCES: FailureKind.READ_ONLY,
    errno.EPERM: FailureKind.READ_ONLY,
    errno.ENOENT: FailureKind.GONE,
    errno.ENOTDIR: FailureKind.GONE,
    errno.ENODEV: FailureKind.GONE,
    errno.ENXIO: FailureKind.GONE,
    errno.ETIMEDOUT: FailureKind.TIMEOUT,
}


@dataclass(frozen=True, slots=True)
class Failure:
    """An error in an operation on a storage tier, returned as a value instead of being raised."""

    kind: FailureKind
    detail: str = ""

    @property
    def counts(self) -> bool:
        """Whether this failure counts toward opening the tier's circuit breaker."""
        return self.kind in COUNTED_KINDS


def from_oserror(error: OSError) -> Failure:
    """Classify an OSError from a tier's I/O by its errno."""
    kind = _BY_ERRNO.get(error.errno or 0, FailureKind.IO_ERROR)
    return Failure(kind, str(error))
