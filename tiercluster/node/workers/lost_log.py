"""Rebuilds the Raft log of a single machine from its saved tier map, if that log is lost.

A voter with peers gets a lost log back from them. A machine on its own has only the copy of the map
that each of its shards saves (`saved_map.py`). Without this, it could only found a new cluster, to
which the intact values on its disk would not belong.

The saved map lags behind the log by a moment. That matters only if the disk failed, and the node
crashed, in that moment, and the log was then lost too.
"""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

from tiercluster.node.control.identity import is_only_machine
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import MapState, apply_frame, decode_state, encode_state
from tiercluster.tiermap.raft import JournalError, RaftSettings, groups, lock_directory
from tiercluster.tiermap.raft.admission import EMPTY_INDEX
from tiercluster.tiermap.raft.data_directory import read_marker
from tiercluster.tiermap.raft.files import DamagedError
from tiercluster.tiermap.raft.journal import Journal
from tiercluster.tiermap.raft.pysyncobj_setup import frame_of
from tiercluster.tiermap.raft.snapshot import SnapshotStore

from .saved_map import examine


def rebuild_lost_log(settings: NodeSettings) -> str | None:
    """Rebuild the Raft log from the saved map, if the log is missing, damaged or older than it.

    This applies only to a cluster on a single machine, which has no other voter to get the log
    from. The old log is renamed, not deleted.

    Returns:
        What was wrong with the log; None if nothing was done.

    Raises:
        OSError: The data directory is unusable, or another node is using it.
        JournalError: The log cannot be read for another reason than damage, or cannot be written.
    """
    if not (settings.data / "cluster").exists():  # the file with the saved map
        return None

    lock = lock_directory(settings.data)
    try:
        stored = examine(settings.data)
        if not is_only_machine(settings, stored):
            return None

        # Each change of the voters starts a new log, which is numbered by the map version of that
        # change. If the disk has a later log than the saved map's, that map is too old to use.
        saved_map = stored.saved.map
        newest_log_number = stored.group
        if newest_log_number > saved_map.voters_since:
            return None

        log_directory = groups.directory_of(settings.data, saved_map.voters_since)
        problem = _find_problem(log_directory, saved_map.version)
        if problem is not None:
            _replace_log(settings, log_directory, _newest_saved_state(settings.data, stored.saved))
        return problem
    finally:
        os.close(lock)


def _find_problem(directory: Path, saved_version: int) -> str | None:
    """Return why the log does not lead to this version of the map, or None if it does."""
    try:
        version = _replay(directory).map.version
    except FileNotFoundError:
        return f"{directory} is missing or incomplete"
    except DamagedError, ValueError:
        return f"{directory} is damaged"
    return f"{directory} lacks its last entries" if version < saved_version else None


def _replay(directory: Path) -> MapState:
    """Return the state at the end of a Raft log, by applying its commands to its snapshot.

    Raises:
        FileNotFoundError: The log is missing, or so is the snapshot that replaced its old entries.
    """
    if read_marker(directory) is None or not (directory / "journal").exists():
        raise FileNotFoundError(directory)

    snapshot = SnapshotStore(directory / "snapshot").read()
    state = decode_state(snapshot.state) if snapshot else MapState()
    applied_index = snapshot.index if snapshot else EMPTY_INDEX

    with closing(Journal(directory)) as journal:
        entries = journal[:]
    for command, index, _ in entries:
        if index <= applied_index:
            continue  # The snapshot already includes this entry.
        if index > applied_index + 1:  # There is a gap between the snapshot and the log.
            raise FileNotFoundError(directory / "snapshot")

        payload = frame_of(command) or b""  # Raft's own entries have none, and change nothing.
        state = apply_frame(state, payload)
        applied_index = index
    return state


def _newest_saved_state(data: Path, own_state: MapState) -> MapState:
    """Return the newest map that any shard has saved. A shard must not be ahead of the new log."""
    states = [own_state, *(examine(path.parent).saved for path in data.glob("shards/*/cluster"))]
    history = own_state.map.cluster_id, own_state.map.voters_since
    return max(
        (state for state in states if (state.map.cluster_id, state.map.voters_since) == history),
        key=lambda state: state.map.version,
    )


def _replace_log(settings: NodeSettings, directory: Path, state: MapState) -> None:
    """Rename a damaged Raft log, and create a new one that starts from ``state``.

    This node is the new log's only voter. A crash between the two steps is harmless.
    """
    if directory.is_symlink() or directory.is_mount():
        raise JournalError(f"{directory} is on a disk of its own")
    if directory.exists():
        directory.rename(directory.with_name(f"{directory.name}.damaged-{os.urandom(4).hex()}"))

    raft_settings = RaftSettings(
        node_id=settings.id,
        raft_address=settings.raft,
        peers=(),
        directory=directory,
        cluster=settings.cluster,
        group=state.map.voters_since,
    )
    groups.enter(raft_settings, encode_state(state), has_vote=True)  # This writes the new log.
