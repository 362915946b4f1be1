"""Groups of voters, one after the other, each with a log of its own.

    group 0, the voters of --peer --its log names others at version 17--> group 17 --> ...

Within a group the voters never change, so all that holds for fixed voters holds. A group ends with
the entry that names its successors: nothing after it has an effect (`Machine.until_succeeded`). A
log has one order, so there is one successor, and its log begins with the state at that entry
("Stoppable Paxos", Lamport, Malkhi and Zhou, 2008).

Whoever begins a group with that state has a vote in it at once. That must be its first time there,
or it could have forgotten a promise: `may_begin`. All others enter as after the loss of a disk
(admission.py).
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from .admission import FIRST_TERM
from .data_directory import Directory, Marker, read_marker
from .files import read_file, replace_durably, seal, sync_directory, unseal, wrote
from .journal import Entry, Journal
from .pysyncobj_setup import NO_OP
from .settings import MAX_SNAPSHOT_BYTES, ReplicaSettings
from .snapshot import Snapshot, SnapshotStore

_NAME = re.compile(r"raft-([1-9][0-9]{0,18})")
# The log of a group begins beyond any empty one, so that empty members are sent the snapshot.
FIRST: tuple[Entry, Entry] = ((NO_OP, 10, FIRST_TERM), (NO_OP, 11, FIRST_TERM))
KNOWN = b"tcK1"
NOBODY = "(the last voters)"  # has the votes of term 1


def directory_of(data: Path, group: int) -> Path:
    return data / (f"raft-{group}" if group else "raft")


def newest_group(data: Path) -> int:
    """The newest group that this disk knows."""
    found = [_NAME.fullmatch(path.name) for path in data.glob("raft-*")]
    return max((int(match[1]) for match in found if match), default=0)


def may_begin(group: int, version: int, had_vote: bool, was_there: bool) -> bool:
    """Whether a member that has the state of ``version`` may begin ``group`` with it, and a vote.

    ``had_vote``: its disk still has the vote of an earlier group, so it remembers all that it
    promised. ``was_there``: its process ran when the voters were named, and would know."""
    return version == group and (had_vote or was_there)


def peers_of(data: Path, group: int) -> tuple[tuple[str, str], ...] | None:
    """The other voters of a group that this disk knows; JournalError if it cannot be read."""
    marker = read_marker(directory_of(data, group))
    return None if marker is None else marker.peers


def enter(settings: ReplicaSettings, state: bytes, has_vote: bool) -> None:
    """Make this member's directory for a group; all or nothing. Its log begins with the state if it
    has a vote, else the state is for `known_before`. JournalError if that fails."""
    path = settings.directory
    beside = path.with_name(f"{path.name}.new")
    shutil.rmtree(beside, ignore_errors=True)
    marker = Marker(settings.cluster, settings.node_id, settings.group, settings.peers)
    directory = Directory(beside, marker, settings.fsync)
    try:
        if has_vote:
            _begin(beside, state, settings.fsync)
            directory.admit()
        else:
            replace_durably(beside / "known", seal(KNOWN, state), settings.fsync)
    finally:
        directory.close()
    try:
        beside.rename(path)
        if settings.fsync:
            sync_directory(path.parent)
    except OSError as error:
        raise wrote(path, error) from error


def known_before(directory: Path) -> bytes | None:
    """The state with which this member came to a group; None once it has both its vote and the
    group's own state. JournalError if it cannot be read."""
    marker, path = read_marker(directory), directory / "known"
    if marker is None or (marker.admitted and (directory / "snapshot").exists()):
        return None
    data = read_file(path, MAX_SNAPSHOT_BYTES)
    return None if data is None else unseal(path, KNOWN, data)


def _begin(path: Path, state: bytes, fsync: bool) -> None:
    before, last = FIRST
    SnapshotStore(path / "snapshot", fsync).write(Snapshot(state, last, before))
    journal = Journal(path, fsync)
    journal.extend(FIRST)
    journal.setCurrentTerm(last[2], NOBODY)
    journal._destroy()


def forget_earlier(data: Path, group: int) -> None:
    """Remove the logs of earlier groups: this member takes part in a later one."""
    for path in (data / "raft", *data.glob("raft-*")):
        match = _NAME.fullmatch(path.name)
        if path.name == "raft" or (match and int(match[1]) < group):
            shutil.rmtree(path, ignore_errors=True)
