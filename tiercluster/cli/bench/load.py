"""One worker of the load generator: it reads through a cache, as an application does.

After a miss it writes the value, which an application would load from its database.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from tiercluster.cli.latencies import Latencies
from tiercluster.cli.picture.timeline import Timeline
from tiercluster.cli.session import ClientLike
from tiercluster.cluster.errors import TierclusterError

from .workload import value_of


@dataclass(slots=True)
class Tally:
    """The counts of one worker. ``wrong``: values that do not match their key; must be 0."""

    reads: Timeline
    hits: int = 0
    misses: int = 0
    writes: int = 0
    not_stored: int = 0
    errors: int = 0
    wrong: int = 0
    last_error: str = ""
    writes_took: Latencies = field(default_factory=Latencies)

    def add(self, other: Tally) -> None:
        for name in ("hits", "misses", "writes", "not_stored", "errors", "wrong"):
            setattr(self, name, getattr(self, name) + getattr(other, name))
        self.last_error = other.last_error or self.last_error
        self.reads.merge(other.reads)
        self.writes_took.merge(other.writes_took)

    @property
    def operations(self) -> int:
        """Keys read and keys written."""
        return self.hits + self.misses + self.writes


@dataclass(frozen=True, slots=True)
class Work:
    """The settings of a worker; ``began`` is when the run started. Before each batch it calls
    ``is_over`` to see if it should stop, and ``write`` to see if it should write the batch without
    reading it first."""

    value_size: int
    ttl_s: float | None
    clock: Callable[[], float]
    began: float
    is_over: Callable[[], bool]
    write: Callable[[], bool]


def play(client: ClientLike, batches: Iterable[list[str]], work: Work) -> Tally:
    """Play batches of keys until there are no more or ``is_over`` returns True."""
    tally = Tally(Timeline(work.began))
    for keys in batches:
        if work.is_over():
            break
        try:
            _write(client, keys, work, tally) if work.write() else _read(client, keys, work, tally)
        except TierclusterError as error:
            tally.errors += 1
            tally.last_error = f"{type(error).__name__}: {error}"
    return tally


def _read(client: ClientLike, keys: list[str], work: Work, tally: Tally) -> None:
    began = work.clock()
    try:
        found = _asked(client, keys)
    except TierclusterError:
        tally.reads.fail(work.clock())
        raise
    ended = work.clock()
    tally.reads.record(ended, ended - began)
    missing = [key for key in keys if key not in found]
    tally.misses += len(missing)
    tally.hits += len(keys) - len(missing)
    tally.wrong += sum(not _is_right(key, value) for key, value in found.items())
    if missing:
        _write(client, list(dict.fromkeys(missing)), work, tally)


def _is_right(key: str, value: Any) -> bool:
    return isinstance(value, bytes) and value == value_of(key, len(value))


def _asked(client: ClientLike, keys: list[str]) -> dict[str, Any]:
    if len(keys) > 1:
        return client.get_many(keys)
    value = client.get(keys[0], None)
    return {} if value is None else {keys[0]: value}


def _write(client: ClientLike, keys: list[str], work: Work, tally: Tally) -> None:
    values = {key: value_of(key, work.value_size) for key in keys}
    began = work.clock()
    if len(values) > 1:
        refused = len(client.set_many(values, ttl=work.ttl_s))
    else:
        refused = sum(not client.set(key, value, ttl=work.ttl_s) for key, value in values.items())
    tally.writes_took.record(work.clock() - began)
    tally.writes += len(values)
    tally.not_stored += refused
