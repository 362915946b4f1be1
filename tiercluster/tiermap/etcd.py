"""The map on an etcd that a site already runs, in place of the embedded Raft.

etcd holds a snapshot, and the log of the commands since then:

    NAME/state           a state, compressed
    NAME/log/NODE/ID     the frames that one node proposed at once

etcd stamps each key with the revision that created it, which orders all commands totally. Every
node applies them in this order with the same state machine. Writers never contend, and a write is
only as large as its commands. Reads are linearizable and ask for the current content only, so
etcd's compaction of past revisions does not matter.

No I/O of its own: requests go through a `Call`, which `node/workers/etcd_gateway.py` provides.

See docs/design/voters.md#etcd.
"""

from __future__ import annotations

import math
import zlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from tiercluster.tiermap import (
    MAX_STATE_BYTES,
    MapState,
    apply,
    decode_command,
    decode_state,
    encode_state,
)

from .raft import Applied, BarrierDone, ConsensusEvent, Healed, LeaderStatus, Sick

MAX_ENTRIES = 200  # entries of the log; the older half then goes into the snapshot
# A node that has missed at most the newer half still sees every version.

OTHER_HISTORY = (
    "the map's history in etcd differs from this node's: the keys were deleted, or restored from a "
    "backup. Stop all nodes, then start them again"
)

TIMEOUT_S = 1.5  # without a success; an election of etcd takes about a second
PAUSE_S = 0.05  # the backoff after a failed request; doubles with each further failure
MAX_PAUSE_S = 0.8
BARRIER_S = 2.0
REPORT_EACH_S = 10.0  # minimum time between reports of different etcd errors
# The term tells the coordinator that a status does not come from a feed.
WITH_ETCD = LeaderStatus("etcd", is_leader=False, quorum=True, term=1)
WITHOUT_ETCD = LeaderStatus(None, is_leader=False, quorum=False, term=1)

Call = Callable[[str, dict[str, Any]], dict[str, Any]]  # a path and a request; the response


class EtcdError(Exception):
    """An etcd request failed; the message names the member and the reason."""


@dataclass(frozen=True, slots=True)
class EtcdEntry:
    """One key of the log in etcd, with the encoded commands that a node proposed together."""

    key: str
    revision: int
    frames: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Content:
    """The snapshot and the log entries that one read of etcd has returned.

    Attributes:
        revision: The revision of etcd at the time of the read.
        snapshot_at: The revision that wrote the snapshot; 0 if there is no snapshot.
        snapshot: The compressed state; empty if only the log was requested.
        entries: The log entries, ordered by revision.
    """

    revision: int
    snapshot_at: int
    snapshot: bytes
    entries: tuple[EtcdEntry, ...]


class MapLog:
    """One node's access to the log of tier map commands in etcd, and the resulting state."""

    def __init__(self, name: str, node: str, call: Call) -> None:
        self._state_key = f"{name}/state"
        self._log = f"{name}/log/"
        self._own = f"{self._log}{node}/"
        self._call = call
        self.state = MapState()
        self._revision = 0  # all entries up to here are applied
        self._snapshot_at = 0
        self._base = MapState()  # the snapshot
        self._entries: list[EtcdEntry] = []  # since the snapshot

    def append(self, entry_id: str, frames: Iterable[bytes]) -> None:
        """Add encoded commands to the log.

        Raises:
            EtcdError: The request failed. The commands may or may not have been added.
        """
        value = b"\n".join(map(b64encode, frames))
        self._call("/v3/kv/put", _pair(self._own + entry_id, value))

    def read(self) -> list[MapState]:
        """Fetch and apply new log entries, including all that were appended before this call.

        Returns:
            The states since the last call, one for each version, oldest first.

        Raises:
            EtcdError: The request failed, or etcd holds a different history than this node.
        """
        found = self._fetch(since=self._revision + 1)
        if (
            found.snapshot_at != self._snapshot_at
            or not found.snapshot_at
            or found.revision < self._revision
        ):
            return self._read_all()
        self._revision = found.revision
        return self._apply(found.entries)

    def compact(self) -> None:
        """Fold the older half of a long log into the snapshot.

        Only the author of the newest entry does this, so that nodes do not race.
        """
        if len(self._entries) < MAX_ENTRIES or not self._entries[-1].key.startswith(self._own):
            return
        old = self._entries[: MAX_ENTRIES // 2]
        rest = self._entries[MAX_ENTRIES // 2 :]
        base = _states(self._base, old)[-1]
        if snapshot_at := self._write_snapshot(base, old):
            self._base = base
            self._entries = rest
            self._snapshot_at = snapshot_at

    # --- reading --------------------------------------------------------------------------------

    def _read_all(self) -> list[MapState]:
        """Rebuild the state from etcd's snapshot and whole command log, and return the new states.

        This happens on the first read, and whenever the snapshot has changed.
        """
        found = self._fetch(since=0)
        if not found.snapshot_at and not self._snapshot_at:
            self._write_snapshot(MapState(), [])  # if several nodes start at once, one succeeds
            found = self._fetch(since=0)
        known = self.state.map
        base = _unpacked(found.snapshot) if found.snapshot_at else MapState()
        states = [base, *_states(base, found.entries)]
        newer = [s for s in states if s.map.version > known.version]
        same = {s.map.digest for s in states if s.map.version == known.version}
        if not found.snapshot_at or not (newer or same) or same - {known.digest}:
            raise EtcdError(OTHER_HISTORY)
        self._revision = found.revision
        self._snapshot_at = found.snapshot_at
        self._base = base
        self._entries = list(found.entries)
        self.state = states[-1]
        return _last_of_each_version(newer or states[-1:])

    def _apply(self, entries: tuple[EtcdEntry, ...]) -> list[MapState]:
        self._entries += entries
        states = _states(self.state, entries)
        self.state = states[-1] if states else self.state
        return _last_of_each_version(states)

    def _fetch(self, since: int) -> Content:
        """Read the command log in etcd from revision ``since``; 0 also reads the snapshot."""
        state = {"key": b64(self._state_key), "keys_only": since > 0}
        log = {
            "key": b64(self._log),
            "range_end": b64(range_end(self._log)),
            "min_create_revision": str(since),
        }
        answer = self._call(
            "/v3/kv/txn", {"success": [{"request_range": state}, {"request_range": log}]}
        )
        try:
            return _content(answer)
        except (ValueError, LookupError, TypeError) as error:
            raise EtcdError(f"etcd has something other than a map there: {error!r}") from error

    # --- the snapshot ---------------------------------------------------------------------------

    def _write_snapshot(self, state: MapState, old: list[EtcdEntry]) -> int:
        """Replace the snapshot, and delete the log entries that the new snapshot covers.

        Returns:
            The new snapshot's revision, or 0 if another node replaced the snapshot first.
        """
        unchanged = {
            "key": b64(self._state_key),
            "target": "MOD",
            "result": "EQUAL",
            "mod_revision": str(self._snapshot_at),
        }
        put = _pair(self._state_key, zlib.compress(encode_state(state)))
        deletes = [{"request_delete_range": {"key": b64(entry.key)}} for entry in old]
        answer = self._call(
            "/v3/kv/txn", {"compare": [unchanged], "success": [{"request_put": put}, *deletes]}
        )
        return int(answer["header"]["revision"]) if answer.get("succeeded") else 0


class EtcdDriver:
    """Turns a node's reads and writes of the etcd log into consensus events for that node.

        well --no exchange has succeeded for TIMEOUT_S--> sick --one succeeds--> well

    An exchange appends any pending commands to the log, and reads its new entries. A sick node
    keeps the last tier map, and gets newer maps from another member if one still reaches etcd.
    """

    def __init__(self, log: MapLog, now: float) -> None:
        self._log = log
        self._barriers: list[tuple[str, float]] = []  # id and deadline
        self._status: LeaderStatus | None = None
        self._sick = ""
        self._report_at = 0.0
        self._well_at = now
        self.pause_s = 0.0  # until the next try; 0 unless the last one has failed

    def barrier(self, barrier_id: str, requested_at: float) -> None:
        """Request a `BarrierDone` event for when all earlier commits have been applied here.

        The next successful read completes the barrier, because reads are linearizable.
        """
        self._barriers.append((barrier_id, requested_at + BARRIER_S))

    def exchange(self, entry_id: str, frames: list[bytes]) -> list[ConsensusEvent[MapState]]:
        """Append the encoded commands to the command log in etcd, and then read its new entries.

        A barrier is a request to be told once this node has applied everything committed before it.

        Returns:
            An event for each new state, followed by an event for each completed barrier.

        Raises:
            EtcdError: A request failed. The commands may have been lost.
        """
        # An etcd whose disk is full still answers reads. If reading were proof enough, the node
        # would call itself well again after each failed write, and never follow another member. So
        # after a failure it writes, if only an empty entry.
        if frames or self.pause_s:
            self._log.append(entry_id, frames)
        applied = [Applied(state) for state in self._log.read()]
        return [*applied, *self._end_barriers(math.inf, ok=True)]

    def on_success(self, now: float) -> list[ConsensusEvent[MapState]]:
        was_sick, self._sick = self._sick, ""
        self._well_at = now
        self.pause_s = 0.0
        return [*self._new_status(WITH_ETCD), *([Healed()] if was_sick else [])]

    def on_failure(self, reason: str, now: float) -> list[ConsensusEvent[MapState]]:
        self.pause_s = min(2 * self.pause_s, MAX_PAUSE_S) or PAUSE_S
        events: list[ConsensusEvent[MapState]] = [*self._end_barriers(now, ok=False)]
        if now - self._well_at > TIMEOUT_S:
            events += self._new_status(WITHOUT_ETCD)
            if not self._sick or (reason != self._sick and now >= self._report_at):
                self._sick = reason
                self._report_at = now + REPORT_EACH_S
                events.append(Sick(reason))
        return events

    def _end_barriers(self, due_by: float, ok: bool) -> list[BarrierDone]:
        ended = [barrier_id for barrier_id, deadline in self._barriers if deadline <= due_by]
        self._barriers = [barrier for barrier in self._barriers if barrier[1] > due_by]
        return [BarrierDone(barrier_id, ok) for barrier_id in ended]

    def _new_status(self, status: LeaderStatus) -> list[LeaderStatus]:
        last, self._status = self._status, status
        return [] if status == last else [status]


def b64(text: str) -> str:
    return b64encode(text.encode()).decode()


def range_end(prefix: str) -> str:
    """Return etcd's exclusive upper bound for the keys under a prefix that ends in a slash."""
    return prefix[:-1] + "0"  # the character after the slash


def _states(state: MapState, entries: Iterable[EtcdEntry]) -> list[MapState]:
    """Return the state after each command. Every node skips commands that do not decode."""
    states = []
    for frame in (frame for entry in entries for frame in entry.frames):
        try:
            state = apply(state, decode_command(frame))
        except ValueError:
            continue
        states.append(state)
    return states


def _last_of_each_version(states: list[MapState]) -> list[MapState]:
    return list({state.map.version: state for state in states}.values())


def _pair(key: str, value: bytes) -> dict[str, Any]:
    return {"key": b64(key), "value": b64encode(value).decode()}


def _unpacked(snapshot: bytes) -> MapState:
    try:
        return decode_state(zlib.decompressobj().decompress(snapshot, MAX_STATE_BYTES))
    except (ValueError, zlib.error) as error:
        raise EtcdError(f"cannot read the map in etcd: {error}") from error


def _content(answer: dict[str, Any]) -> Content:
    state, log = (response["response_range"].get("kvs", []) for response in answer["responses"])
    entries = sorted(map(_entry, log), key=lambda entry: entry.revision)
    return Content(
        revision=int(answer["header"]["revision"]),
        snapshot_at=int(state[0]["mod_revision"]) if state else 0,
        snapshot=b64decode(state[0].get("value", "")) if state else b"",
        entries=tuple(entries),
    )


def _entry(pair: dict[str, Any]) -> EtcdEntry:
    """Decode an etcd key-value pair as a log entry. A malformed value yields no commands."""
    try:
        frames = tuple(b64decode(f, validate=True) for f in b64decode(pair["value"]).split(b"\n"))
    except (ValueError, KeyError):
        frames = ()
    return EtcdEntry(b64decode(pair["key"]).decode(), int(pair["create_revision"]), frames)
