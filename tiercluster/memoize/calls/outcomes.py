"""What a call can get: a cached result with its TTL, or the outcome of a miss."""

from __future__ import annotations

from enum import Enum, auto
from math import inf
from typing import Any, NamedTuple

from tiercluster.operations.operations import GetOp
from tiercluster.operations.steps import (
    Procedure,
)
from tiercluster.procedures.api import Api, Fetch

EXCLUDED = "its result was excluded by unless= or cache_none="  # a reason of an `Outcome`


class Status(Enum):
    """Whether the value that a miss has produced is now in the cache."""

    ALREADY_CACHED = auto()  # another caller has stored one, so ours was not computed
    STORED = auto()
    DEFERRED = auto()  # to be stored when the outage is over
    SUPERSEDED = auto()  # not stored, because its key has changed meanwhile, or may have
    UNPREPARED = auto()  # not stored, because claiming its key or reading its tags had failed
    NOT_STORED = auto()  # for any other reason


class Outcome(NamedTuple):
    """The value that a miss has produced, and whether it was stored.

    Attributes:
        reason: Why the status is `Status.NOT_STORED`, if `explain` can tell.
    """

    value: Any
    status: Status
    reason: str | None = None


class ResultWithTtl(NamedTuple):
    """A cached result, and the time until it expires."""

    value: Any
    ttl_s: float


def read_with_ttl(api: Api, encoded_key: bytes, fetch: Fetch) -> Procedure[ResultWithTtl | None]:
    """Read a result with its remaining TTL; None on a miss."""
    read = GetOp((encoded_key,), meta=True)
    yield from fetch(read)
    entry = read.found(0)
    if entry is None:
        return None
    value = api.values.decode(entry.data, entry.flags, encoded_key)
    return ResultWithTtl(value, ttl_s=inf if entry.ttl is None else entry.ttl)
