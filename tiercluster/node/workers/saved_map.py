"""The file in which a node saves its last tier map, and the thread that writes that file.

The file is named ``cluster``, and is in the data directory. It holds the node's id and the last
tier map that the node applied, with its events. `node/control/identity.py` says what follows from
them. The file may lag behind the node, and a node can run without it.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import structlog

from tiercluster.common.files import replace_file
from tiercluster.node.control.identity import DataFound
from tiercluster.tiermap import MAX_STATE_BYTES, NO_STATE, MapState, decode_state, encode_state
from tiercluster.tiermap.raft import JournalError, groups
from tiercluster.tiermap.raft.files import read_file, seal, unseal

NAME = "cluster"
MAGIC = b"tcC1"
PAUSE_S = 0.2  # after a write: a failover commits many versions, and Raft needs the same disk
RETRY_S = 5.0  # after a write has failed
CLOSE_TIMEOUT_S = 2.0  # the longest that a stop waits for the disk

log = structlog.get_logger("tiercluster.node")


def examine(data: Path) -> DataFound:
    """Read what a data directory says about its cluster. Damage is reported, not raised."""
    damage = ""
    # Each set of Raft voters is a numbered "group", with a directory of its own.
    group = groups.newest_group(data)
    try:
        peers = groups.peers_of(data, group)
    except JournalError:
        peers = None
        damage = f"{groups.directory_of(data, group)} is damaged"

    try:
        owner, saved_state = _read_saved_map(data / NAME)
    except JournalError, ValueError:
        owner = ""
        saved_state = NO_STATE
        damage = f"{data / NAME} is damaged"

    return DataFound(saved=saved_state, owner=owner, group=group, peers=peers, damage=damage)


def _read_saved_map(path: Path) -> tuple[str, MapState]:
    """Return the id of the node that wrote the file, and its map; both empty without a file."""
    content = read_file(path, MAX_STATE_BYTES)
    if content is None:
        return "", NO_STATE
    owner, _, encoded = unseal(path, MAGIC, content).partition(b"\n")
    return owner.decode(), decode_state(encoded)


def forget(data: Path) -> None:
    """Delete the saved tier map from a data directory, because the node is starting without it.

    The old map would contradict the Raft log of the cluster that the node now founds or joins.
    """
    with suppress(OSError):
        (data / NAME).unlink()


class MapSaver:
    """Writes the newest tier map that it was given, so that no other thread waits for the disk."""

    def __init__(self, data: Path, node: str, saved: MapState) -> None:
        self._path = data / NAME
        self._node = node
        self._newest = self._written = saved
        self._wake = threading.Event()
        self._closing = threading.Event()
        self._must_retry = False
        self._has_written = False
        self._thread = threading.Thread(target=self._run, name="map-saver", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def save(self, state: MapState) -> None:
        """Have this tier map written in the background. Only one thread may call this."""
        if state.map is not self._newest.map:
            self._newest = state
            self._wake.set()

    def close(self) -> None:
        """Write the last tier map, unless that takes longer than CLOSE_TIMEOUT_S."""
        self._closing.set()
        self._wake.set()
        self._thread.join(CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        """Write the newest tier map whenever it changes, and one last time on `close`."""
        is_final_write = False
        while not is_final_write:
            timeout_s = RETRY_S if self._must_retry else None
            self._wake.wait(timeout_s)
            self._wake.clear()

            # Check this before writing, so that a map saved just before `close` is not missed.
            is_final_write = self._closing.is_set()
            self._write(self._newest)
            self._closing.wait(PAUSE_S)

    def _write(self, state: MapState) -> None:
        """Write a tier map to the file, unless it is empty or already there.

        After a failure, the thread calls this again after a pause. Only the first failure is
        logged.
        """
        if not state.map.members or state.map.digest == self._written.map.digest:
            return

        # If the file has vanished, someone may be deleting the data directory, and a new file would
        # make that fail. So put the write off, but only for one pause.
        has_already_waited = self._must_retry
        may_wait = not has_already_waited and not self._closing.is_set()
        if may_wait and self._has_written and not self._path.exists():
            self._must_retry = True
            return

        state_to_save = replace(state, outcomes=())  # without the results of past commands
        content = f"{self._node}\n".encode() + encode_state(state_to_save)
        try:
            replace_file(self._path, seal(MAGIC, content), mode=0o600)
        except OSError as error:
            is_first_failure = not self._must_retry
            if is_first_failure:
                effect = (
                    "until the tier map can be saved, restart this node only with its original "
                    "flags"
                )
                log.warning("map_not_saved", error=str(error), effect=effect)
            self._must_retry = True
        else:
            self._written = state
            self._has_written = True
            self._must_retry = False
