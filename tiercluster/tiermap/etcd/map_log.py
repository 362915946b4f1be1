"""The map in etcd: a snapshot, and the log of the commands since then. No I/O of its own.

    NAME/state           a state, compressed
    NAME/log/NODE/ID     the frames that one node proposed at once

etcd stamps each key with the revision that created it, which orders all commands totally. Every
node applies them in this order with the same state machine. Writers never contend, and a write is
only as large as its commands. Reads are linearizable and ask for the current content only, so
etcd's compaction of past revisions does not matter.
"""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterable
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

from .gateway import Call, EtcdError, after, b64

LONG = 200  # entries of the log; the older half then goes into the snapshot
# A node that has missed at most the newer half still sees every version.

OTHER_HISTORY = (
    "the map's history in etcd differs from this node's: the keys were deleted, or restored from a "
    "backup. Stop all nodes, then start them again"
)


@dataclass(frozen=True, slots=True)
class EtcdEntry:
    key: str
    revision: int
    frames: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Content:
    """The result of a read. ``kept``: the revision of the snapshot, 0 without one; ``snapshot`` is
    empty if only the log was requested."""

    revision: int
    kept: int
    snapshot: bytes
    entries: tuple[EtcdEntry, ...]


class MapLog:
    """One node's view of the log, and the state derived from it."""

    def __init__(self, name: str, node: str, call: Call) -> None:
        self._state_key, self._log = f"{name}/state", f"{name}/log/"
        self._own = f"{self._log}{node}/"
        self._call = call
        self.state = MapState()
        self._revision = 0  # all entries up to here are applied
        self._kept = 0
        self._base = MapState()  # the snapshot
        self._entries: list[EtcdEntry] = []  # since the snapshot

    def append(self, entry_id: str, frames: Iterable[bytes]) -> None:
        """Add commands to the log. After an EtcdError, retry with the same id."""
        value = b"\n".join(map(b64encode, frames))
        self._call("/v3/kv/put", _pair(self._own + entry_id, value))

    def read(self) -> list[MapState]:
        """Apply new entries, including all that were appended before this call. Returns the states
        since the last call, one per version."""
        found = self._find(since=self._revision + 1)
        if found.kept != self._kept or not found.kept or found.revision < self._revision:
            return self._begin()
        self._revision = found.revision
        return self._follow(found.entries, self.state)

    def shorten(self) -> None:
        """Compact the older half of a long log into the snapshot. Only the author of the newest
        entry does this, so that nodes do not race."""
        if len(self._entries) < LONG or not self._entries[-1].key.startswith(self._own):
            return
        old, rest = self._entries[: LONG // 2], self._entries[LONG // 2 :]
        base = _states(self._base, old)[-1]
        if kept := self._keep(base, old):
            self._base, self._entries, self._kept = base, rest, kept

    # --- reading --------------------------------------------------------------------------------

    def _begin(self) -> list[MapState]:
        """Read everything: on the first call, and whenever the snapshot has changed."""
        found = self._find(since=0)
        if not found.kept and not self._kept:
            self._keep(MapState(), [])  # if several nodes start at once, one succeeds
            found = self._find(since=0)
        known = self.state.map
        base = _unpacked(found.snapshot) if found.kept else MapState()
        states = [base, *_states(base, found.entries)]
        newer = [s for s in states if s.map.version > known.version]
        same = {s.map.digest for s in states if s.map.version == known.version}
        if not found.kept or not (newer or same) or same - {known.digest}:
            raise EtcdError(OTHER_HISTORY)
        self._revision, self._kept, self._base = found.revision, found.kept, base
        self._entries, self.state = list(found.entries), states[-1]
        return _one_each(newer or states[-1:])

    def _follow(self, entries: tuple[EtcdEntry, ...], state: MapState) -> list[MapState]:
        self._entries += entries
        states = _states(state, entries)
        self.state = states[-1] if states else state
        return _one_each(states)

    def _find(self, since: int) -> Content:
        """Read the log from this revision on; 0 also reads the snapshot."""
        state = {"key": b64(self._state_key), "keys_only": since > 0}
        log = {
            "key": b64(self._log),
            "range_end": b64(after(self._log)),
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

    def _keep(self, state: MapState, old: list[EtcdEntry]) -> int:
        """Replace the snapshot and delete the entries it covers. Returns its revision, or 0 if
        another node replaced it first."""
        unchanged = {
            "key": b64(self._state_key),
            "target": "MOD",
            "result": "EQUAL",
            "mod_revision": str(self._kept),
        }
        put = _pair(self._state_key, zlib.compress(encode_state(state)))
        deletes = [{"request_delete_range": {"key": b64(entry.key)}} for entry in old]
        answer = self._call(
            "/v3/kv/txn", {"compare": [unchanged], "success": [{"request_put": put}, *deletes]}
        )
        return int(answer["header"]["revision"]) if answer.get("succeeded") else 0


def _states(state: MapState, entries: Iterable[EtcdEntry]) -> list[MapState]:
    """The state after each command. Every node skips commands that do not decode."""
    states = []
    for frame in (frame for entry in entries for frame in entry.frames):
        try:
            state = apply(state, decode_command(frame))
        except ValueError:
            continue
        states.append(state)
    return states


def _one_each(states: list[MapState]) -> list[MapState]:
    """The last state of each version."""
    return list({state.map.version: state for state in states}.values())


def _pair(key: str, value: bytes) -> dict[str, Any]:
    return {"key": b64(key), "value": b64encode(value).decode()}


def _unpacked(snapshot: bytes) -> MapState:
    try:
        return decode_state(zlib.decompressobj().decompress(snapshot, MAX_STATE_BYTES))
    except (ValueError, zlib.error) as error:
        raise EtcdError(f"cannot read the map in etcd: {error}") from error


def _content(answer: dict[str, Any]) -> Content:
    state, log = (one["response_range"].get("kvs", []) for one in answer["responses"])
    entries = sorted(map(_entry, log), key=lambda entry: entry.revision)
    return Content(
        revision=int(answer["header"]["revision"]),
        kept=int(state[0]["mod_revision"]) if state else 0,
        snapshot=b64decode(state[0].get("value", "")) if state else b"",
        entries=tuple(entries),
    )


def _entry(pair: dict[str, Any]) -> EtcdEntry:
    """Decode a log entry. Every node treats a malformed value as having no frames."""
    try:
        frames = tuple(b64decode(f, validate=True) for f in b64decode(pair["value"]).split(b"\n"))
    except (ValueError, KeyError):
        frames = ()
    return EtcdEntry(b64decode(pair["key"]).decode(), int(pair["create_revision"]), frames)
