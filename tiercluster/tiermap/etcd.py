"""Keeps the tier map in an existing etcd cluster, as a snapshot and a log of commands.

The tier map is the cluster's record of its nodes. etcd numbers all writes with *revisions*.

etcd holds a snapshot, and the log of the commands since then:

    NAME/state           a state, compressed
    NAME/log/NODE/ID     the frames that one node proposed at once
    NAME/probe           empty; rewritten after a failure, to test that etcd takes writes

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
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple

from tiercluster.tiermap import (
    MAX_STATE_BYTES,
    MapState,
    apply_frame,
    decode_state,
    encode_state,
)

from .raft import Applied, BarrierDone, ConsensusEvent, Healed, LeaderStatus, Sick

MAX_ENTRIES = 200  # entries of the log; the older half then goes into the snapshot
# A node that has missed at most the newer half still sees every version.
MAX_UNREPORTED = 1000  # states that are kept while appends fail; the node skips older ones

OTHER_HISTORY = (
    "the map's history in etcd differs from this node's: the keys were deleted, or restored from a "
    "backup. Stop all nodes, empty their cold directories, and start them again"
)

TIMEOUT_S = 1.5  # without a success; an election of etcd takes about a second
PAUSE_S = 0.05  # the backoff after a failed request; doubles with each further failure
MAX_PAUSE_S = 0.8
BARRIER_S = 2.0
REPORT_EACH_S = 10.0  # minimum time between reports of different etcd errors
# The term tells the coordinator that a status does not come from a subscription.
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
        snapshot_revision: The revision that wrote the snapshot; 0 if there is no snapshot.
        snapshot: The compressed state; empty if only the log was requested.
        entries: The log entries, ordered by revision.
    """

    revision: int
    snapshot_revision: int
    snapshot: bytes
    entries: tuple[EtcdEntry, ...]


class MapLog:
    """One node's access to the log of tier map commands in etcd, and the resulting state."""

    def __init__(self, name: str, node: str, call: Call) -> None:
        """Use the keys under the prefix ``name``. ``call`` sends one request to etcd."""
        self._call = call
        self._state_key = f"{name}/state"  # holds the snapshot
        self._probe_key = f"{name}/probe"  # is written only to test that etcd accepts writes
        self._log_prefix = f"{name}/log/"
        self._own_prefix = f"{self._log_prefix}{node}/"  # of the entries that this node appends

        self.state = MapState()
        self._revision = 0  # All entries up to this etcd revision have been applied.

        self._snapshot_state = MapState()
        self._snapshot_revision = 0  # the revision that wrote the snapshot; 0 if there is none
        self._entries: list[EtcdEntry] = []  # the entries since the snapshot

    def append(self, entry_id: str, frames: Iterable[bytes]) -> None:
        """Add encoded commands to the log.

        Raises:
            EtcdError: The request failed. The commands may or may not have been added.
        """
        value = b"\n".join(b64encode(frame) for frame in frames)
        self._call("/v3/kv/put", _put_request(self._own_prefix + entry_id, value))

    def probe(self) -> None:
        """Test that etcd takes writes, without adding to the log. Raise EtcdError if not."""
        self._call("/v3/kv/put", _put_request(self._probe_key, b""))

    def read(self) -> list[MapState]:
        """Fetch and apply the commands that were added to the log in etcd since the last call.

        Returns:
            The resulting states, one for each version of the map, oldest first.

        Raises:
            EtcdError: The request failed, or etcd holds a different history than this node.
        """
        content = self._fetch(since=self._revision + 1)

        # Start over if another node has replaced the snapshot, and so has deleted log entries that
        # we may not have seen. Also start over if etcd has gone back to an earlier revision.
        is_snapshot_missing = not content.snapshot_revision  # as in a new cluster
        was_snapshot_replaced = content.snapshot_revision != self._snapshot_revision
        has_etcd_gone_back = content.revision < self._revision
        if is_snapshot_missing or was_snapshot_replaced or has_etcd_gone_back:
            return self._read_all()

        self._revision = content.revision
        return self._apply(content.entries)

    def compact(self) -> None:
        """Fold the older half of a long log into the snapshot."""
        if len(self._entries) < MAX_ENTRIES:
            return
        # Only the author of the newest entry does this, so that nodes do not race.
        if not self._entries[-1].key.startswith(self._own_prefix):
            return

        older_entries = self._entries[: MAX_ENTRIES // 2]
        newer_entries = self._entries[MAX_ENTRIES // 2 :]
        states = [self._snapshot_state, *_replay(self._snapshot_state, older_entries)]
        snapshot_state = states[-1]

        revision = self._write_snapshot(snapshot_state, older_entries)
        if revision is not None:  # Otherwise another node has been quicker.
            self._snapshot_state = snapshot_state
            self._entries = newer_entries
            self._snapshot_revision = revision

    # --- reading --------------------------------------------------------------------------------

    def _read_all(self) -> list[MapState]:
        """Rebuild the state from etcd's snapshot and whole command log, and return the new states.

        This happens on the first read, and whenever the snapshot has changed.
        """
        content = self._fetch(since=0)
        is_new_cluster = not content.snapshot_revision and not self._snapshot_revision
        if is_new_cluster:
            self._write_snapshot(MapState(), [])  # If several nodes start at once, one succeeds.
            content = self._fetch(since=0)
        if not content.snapshot_revision:
            raise EtcdError(OTHER_HISTORY)  # Someone has deleted the snapshot.

        # Replay the log from the snapshot, and check that the result agrees with our own map.
        snapshot_state = _decode_snapshot(content.snapshot)
        states = [snapshot_state, *_replay(snapshot_state, content.entries)]
        self._check_same_history(states)
        new_states = [state for state in states if state.map.version > self.state.map.version]

        self._revision = content.revision
        self._snapshot_revision = content.snapshot_revision
        self._snapshot_state = snapshot_state
        self._entries = list(content.entries)
        self.state = states[-1]

        if not new_states:
            return [self.state]  # The map is the same, but further commands may have been rejected.
        return _last_of_each_version(new_states)

    def _check_same_history(self, states: list[MapState]) -> None:
        """Raise EtcdError if the states in etcd are all older than our map, or contradict it."""
        our_map = self.state.map
        maps = [state.map for state in states]

        is_etcd_behind = all(other.version < our_map.version for other in maps)
        has_diverged = any(
            other.version == our_map.version and other.digest != our_map.digest for other in maps
        )
        if is_etcd_behind or has_diverged:
            raise EtcdError(OTHER_HISTORY)

    def _apply(self, entries: tuple[EtcdEntry, ...]) -> list[MapState]:
        """Apply new log entries to our state, and return one state for each version."""
        self._entries += entries
        states = _replay(self.state, entries)
        if states:
            self.state = states[-1]
        return _last_of_each_version(states)

    def _fetch(self, since: int) -> Content:
        """Read the command log in etcd from revision ``since``; 0 also reads the snapshot."""
        snapshot_query = {"key": b64(self._state_key), "keys_only": since > 0}
        log_query = {
            "key": b64(self._log_prefix),
            "range_end": b64(range_end(self._log_prefix)),
            "min_create_revision": str(since),
        }
        # One transaction reads both at the same revision.
        transaction = {"success": [{"request_range": snapshot_query}, {"request_range": log_query}]}
        response = self._call("/v3/kv/txn", transaction)

        try:
            return _parse_content(response)
        except (ValueError, LookupError, TypeError) as error:
            raise EtcdError(f"etcd has something other than a map there: {error!r}") from error

    # --- the snapshot ---------------------------------------------------------------------------

    def _write_snapshot(self, state: MapState, covered_entries: list[EtcdEntry]) -> int | None:
        """Replace the snapshot, and delete the log entries that the new snapshot covers.

        Returns:
            The new snapshot's revision, or None if another node replaced the snapshot first.
        """
        snapshot_is_unchanged = {
            "key": b64(self._state_key),
            "target": "MOD",
            "result": "EQUAL",
            "mod_revision": str(self._snapshot_revision),
        }
        put = {"request_put": _put_request(self._state_key, zlib.compress(encode_state(state)))}
        deletes = [{"request_delete_range": {"key": b64(entry.key)}} for entry in covered_entries]

        # etcd applies the writes only if the comparison holds.
        transaction = {"compare": [snapshot_is_unchanged], "success": [put, *deletes]}
        response = self._call("/v3/kv/txn", transaction)
        if not response.get("succeeded"):
            return None
        return int(response["header"]["revision"])


class _PendingBarrier(NamedTuple):
    """A request to be told once this node has applied everything that was committed before."""

    barrier_id: str
    deadline: float


class EtcdDriver:
    """Turns a node's reads and writes of the etcd log into consensus events for that node.

        well --no exchange has succeeded for TIMEOUT_S--> sick --one succeeds--> well

    An exchange appends any pending commands to the log, and reads its new entries. A sick node
    keeps the last tier map, and gets newer maps from another member if one still reaches etcd.
    """

    def __init__(self, log: MapLog, now: float) -> None:
        self._log = log
        self._barriers: list[_PendingBarrier] = []
        self._unreported = deque[MapState](maxlen=MAX_UNREPORTED)  # read, but not yet returned
        self._status: LeaderStatus | None = None
        self._failure_reason = ""  # as last reported with `Sick`; empty while all is well
        self._next_report_at = 0.0
        self._last_success_at = now
        self.pause_s = 0.0  # until the next try; 0 unless the last one has failed

    def barrier(self, barrier_id: str, requested_at: float) -> None:
        """Request a `BarrierDone` event for when all earlier commits have been applied here.

        The next successful read completes the barrier, because reads are linearizable.
        """
        self._barriers.append(_PendingBarrier(barrier_id, deadline=requested_at + BARRIER_S))

    def exchange(self, entry_id: str, frames: list[bytes]) -> list[ConsensusEvent[MapState]]:
        """Append this node's encoded commands to the log in etcd, and read what is new in the log.

        Returns:
            An event for each new state of the map. After those comes an event for each pending
            request to be told once the map is current (a barrier).

        Raises:
            EtcdError: A request failed. The commands may have been lost.
        """
        is_retry = self.pause_s > 0  # Only a failure sets a pause before the next try.
        if is_retry:
            self._check_etcd_works_again()

        if frames:
            self._log.append(entry_id, frames)

        # On a retry, the check above has read the log. That is enough unless we have added to it.
        is_log_already_read = is_retry and not frames
        if not is_log_already_read:
            self._unreported += self._log.read()

        # This includes any states that an earlier call has read just before it failed.
        applied = [Applied(state) for state in self._unreported]
        self._unreported.clear()
        completed_barriers = self._end_barriers(due_by=math.inf, ok=True)
        return [*applied, *completed_barriers]

    def _check_etcd_works_again(self) -> None:
        """After a failure, test a write and read the log. Raise EtcdError if either fails."""
        # An etcd whose disk is full still answers reads, so a read alone does not prove that it has
        # recovered. The node would never give up on it and ask another member for maps.
        self._log.probe()

        # A node that cannot read the log cannot compact it either. If it appended its commands at
        # every retry, the log would grow until no node could read it in time.
        self._unreported += self._log.read()

    def on_success(self, now: float) -> list[ConsensusEvent[MapState]]:
        """Record a successful exchange with etcd, and return the events if that ends an outage."""
        self._last_success_at = now
        self.pause_s = 0.0

        events: list[ConsensusEvent[MapState]] = [*self._report_if_changed(WITH_ETCD)]
        if self._failure_reason:
            self._failure_reason = ""
            events.append(Healed())
        return events

    def on_failure(self, reason: str, now: float) -> list[ConsensusEvent[MapState]]:
        """Record that a request to etcd has failed, and return the events that tell the node."""
        # Wait longer before each retry.
        if self.pause_s:
            self.pause_s = min(2 * self.pause_s, MAX_PAUSE_S)
        else:
            self.pause_s = PAUSE_S

        # Fail the overdue requests for an up-to-date map (barriers).
        events: list[ConsensusEvent[MapState]] = [*self._end_barriers(due_by=now, ok=False)]

        # A short outage is not reported, because etcd may only be electing a leader.
        if now - self._last_success_at <= TIMEOUT_S:
            return events
        events += self._report_if_changed(WITHOUT_ETCD)

        # Report the reason for the outage, and from time to time a reason that has changed.
        is_first_report = not self._failure_reason
        is_update_due = reason != self._failure_reason and now >= self._next_report_at
        if is_first_report or is_update_due:
            self._failure_reason = reason
            self._next_report_at = now + REPORT_EACH_S
            events.append(Sick(reason))
        return events

    def _end_barriers(self, due_by: float, *, ok: bool) -> list[BarrierDone]:
        """Remove the barriers with a deadline up to ``due_by``, and return an event for each."""
        ended = [barrier for barrier in self._barriers if barrier.deadline <= due_by]
        self._barriers = [barrier for barrier in self._barriers if barrier.deadline > due_by]
        return [BarrierDone(barrier.barrier_id, ok) for barrier in ended]

    def _report_if_changed(self, status: LeaderStatus) -> list[LeaderStatus]:
        """Return the status as an event, unless the node was already told of it."""
        if status == self._status:
            return []
        self._status = status
        return [status]


def b64(text: str) -> str:
    return b64encode(text.encode()).decode()


def range_end(prefix: str) -> str:
    """Return etcd's exclusive upper bound for the keys under a prefix that ends in a slash."""
    return prefix[:-1] + "0"  # the character after the slash


def _replay(state: MapState, entries: Iterable[EtcdEntry]) -> list[MapState]:
    """Apply the commands in the entries to ``state``, and return the state after each command."""
    states = []
    for entry in entries:
        for frame in entry.frames:
            next_state = apply_frame(state, frame)
            if next_state is not state:  # Every node skips an invalid or repeated command.
                state = next_state
                states.append(state)
    return states


def _last_of_each_version(states: list[MapState]) -> list[MapState]:
    """Keep one state for each map version. A rejected command adds a state, but no version."""
    return list({state.map.version: state for state in states}.values())


def _put_request(key: str, value: bytes) -> dict[str, Any]:
    return {"key": b64(key), "value": b64encode(value).decode()}


def _decode_snapshot(snapshot: bytes) -> MapState:
    """Decompress and decode the snapshot from etcd, raising EtcdError if it is invalid."""
    try:
        return decode_state(zlib.decompressobj().decompress(snapshot, MAX_STATE_BYTES))
    except (ValueError, zlib.error) as error:
        raise EtcdError(f"cannot read the map in etcd: {error}") from error


def _parse_content(response: dict[str, Any]) -> Content:
    """Parse etcd's response to the transaction that reads the snapshot and the log."""
    snapshot_response, log_response = response["responses"]
    snapshot_pairs = snapshot_response["response_range"].get("kvs", [])
    log_pairs = log_response["response_range"].get("kvs", [])

    entries = [_parse_entry(pair) for pair in log_pairs]
    entries.sort(key=lambda entry: entry.revision)

    snapshot_revision = 0
    snapshot = b""
    if snapshot_pairs:
        snapshot_revision = int(snapshot_pairs[0]["mod_revision"])
        snapshot = b64decode(snapshot_pairs[0].get("value", ""))

    return Content(
        revision=int(response["header"]["revision"]),
        snapshot_revision=snapshot_revision,
        snapshot=snapshot,
        entries=tuple(entries),
    )


def _parse_entry(pair: dict[str, Any]) -> EtcdEntry:
    """Decode an etcd key-value pair as a log entry. A malformed value yields no commands."""
    try:
        lines = b64decode(pair["value"]).split(b"\n")
        frames = tuple(b64decode(line, validate=True) for line in lines)
    except ValueError, KeyError:
        frames = ()

    key = b64decode(pair["key"]).decode()
    return EtcdEntry(key=key, revision=int(pair["create_revision"]), frames=frames)
