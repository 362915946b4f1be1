"""Successive groups of voters, each with its own log.

    group 0, the voters of --peer --its log names others at version 17--> group 17 --> ...

Within a group the voters never change, so all guarantees of fixed-membership Raft hold. A group
ends with the entry that names the next voters: later entries have no effect
(`Application.until_succeeded`). A log is totally ordered, so there is one successor, whose log
begins with the state at that entry ("Stoppable Paxos", Lamport, Malkhi and Zhou, 2008).

A member that enters a group with that state may vote at once, provided it has never been in the
group before and so cannot have forgotten a promise (`may_begin`). All others are admitted as if
they had lost their disk (admission.py).
"""

from __future__ import annotations

import re
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tiercluster.common.files import sync_directory
from tiercluster.tiermap import TierMap, Voters

from .admission import EMPTY_INDEX, FIRST_TERM
from .data_directory import DataDirectory, Marker, read_marker
from .files import (
    RESERVE_FILE,
    cannot_write,
    read_file,
    replace_durably,
    seal,
    unseal,
    with_reserve,
)
from .journal import Entry, Journal
from .pysyncobj_setup import NO_OP, frame_of
from .settings import MAX_SNAPSHOT_BYTES, RaftSettings
from .snapshot import Snapshot, SnapshotStore

_NAME = re.compile(r"raft-([1-9][0-9]{0,18})")
_FILES = ("journal", "snapshot", "vote", "known", "member", "lock", RESERVE_FILE)
# A group's log starts at a higher index than an empty log, so empty members are sent the snapshot.
FIRST: tuple[Entry, Entry] = ((NO_OP, 10, FIRST_TERM), (NO_OP, 11, FIRST_TERM))
KNOWN = b"tcK1"
NOBODY = "(the last voters)"  # placeholder for the candidate voted for in term 1


@dataclass(frozen=True, slots=True)
class Participation:
    """The part that ``node`` takes in one group. ``peers``: the group's other voters.
    ``may_begin``: it enters the group with a vote."""

    node: str
    group: int
    peers: Voters = ()
    is_voter: bool = False
    may_begin: bool = False

    def fits(self, tier_map: TierMap) -> bool:
        """Whether this is the role that the map gives the node, or the map is out of date."""
        voters = set(dict(tier_map.raft_voters))
        if not voters or tier_map.voters_since < self.group:
            return True
        if tier_map.voters_since > self.group:
            return False
        if not self.is_voter:
            return self.node not in voters
        return voters == {self.node, *dict(self.peers)}

    def after(self, tier_map: TierMap, process: str, had_vote: bool) -> Participation:
        """The role that the map gives the node. ``process``: the token of the node's process."""
        group = tier_map.voters_since
        me = tier_map.member(self.node)
        peers = tuple(voter for voter in tier_map.raft_voters if voter[0] != self.node)
        is_voter = peers != tier_map.raft_voters
        was_there = me is not None and me.process == process
        begins = group > self.group and may_begin(group, tier_map.version, had_vote, was_there)
        return Participation(self.node, group, peers, is_voter, is_voter and begins)

    def is_given_up_by(self, tier_map: TierMap) -> bool:
        """Whether the voters were recovered without this node's log. No entry has ended that log,
        so it could elect a leader again at each start, and must be replaced by the map."""
        return self.is_voter and tier_map.recovered_in > self.group


def may_begin(group: int, version: int, had_vote: bool, was_there: bool) -> bool:
    """Whether a member with the state of ``version`` may start ``group`` from it and vote at once.

    ``had_vote``: its disk still has the vote of an earlier group, so no promise was forgotten.
    ``was_there``: its process has been running since the voters changed, so it would remember.
    """
    # The state alone is not enough:
    #   1. B enters a new group, and votes for A in its first election.
    #   2. B loses its disk and restarts. It follows a member that still has the group's first map.
    #   3. B begins the group again from that map, and votes for C in the same term.
    return version == group and (had_vote or was_there)


def directory_of(data: Path, group: int) -> Path:
    return data / (f"raft-{group}" if group else "raft")


def newest_group(data: Path) -> int:
    """The newest group that has a directory on this disk."""
    found = [_NAME.fullmatch(path.name) for path in data.glob("raft-*")]
    return max((int(match[1]) for match in found if match), default=0)


def least_index(settings: RaftSettings) -> int:
    """The index that some member's log must have reached, before this one is admitted. A member
    that entered the first group with a known state must not help to begin it anew."""
    if settings.group:
        return FIRST[-1][1]
    return EMPTY_INDEX + (settings.directory / "known").exists()


def peers_of(data: Path, group: int) -> tuple[tuple[str, str], ...] | None:
    """The other voters of a group stored on this disk; JournalError if they cannot be read."""
    marker = read_marker(directory_of(data, group))
    return None if marker is None else marker.peers


def founder_commands(directory: Path) -> list[bytes] | None:
    """All commands in a log that its only voter began from nothing. None for any other directory,
    and once the log has been trimmed. JournalError if it cannot be read."""
    marker = read_marker(directory)
    names = {name for name in ("journal", "known", "snapshot") if (directory / name).exists()}
    if marker is None or marker.peers or names != {"journal"}:
        return None
    with closing(Journal(directory)) as journal:
        if len(journal) and journal.first_index != EMPTY_INDEX:
            return None
        return [frame for command, _, _ in journal[:] if (frame := frame_of(command))]


def enter(settings: RaftSettings, state: bytes, has_vote: bool) -> None:
    """Atomically create this member's directory for a group, unless it exists; JournalError on
    failure. With ``has_vote`` its log starts from ``state``; otherwise ``state`` is saved for
    `known_before`."""
    path = settings.directory
    beside = path.with_name(f"{path.name}.new")
    try:
        if not path.exists():
            _prepare(beside)
            _fill(beside, settings, state, has_vote)
            beside.rename(path)
        elif not (path / "member").exists():  # emptied by hand, or a new mount point
            replace_durably(path / "known", seal(KNOWN, state), settings.fsync)
        if settings.fsync:
            sync_directory(path.parent)
    except OSError as error:
        raise cannot_write(path, error) from error


def _prepare(beside: Path) -> None:
    """Make a directory that holds nothing but the largest reserve of the earlier logs. On a full
    disk that is all the room there is, and another program would take it if it were freed."""
    kept = sorted(beside.parent.glob(f"raft*/{RESERVE_FILE}"), key=lambda one: one.stat().st_size)
    make = partial(beside.mkdir, parents=True, exist_ok=True)
    with_reserve(kept[-1].parent if kept else beside, make)
    if kept:
        with suppress(OSError):  # that log is on another disk, whose room is of no use here
            kept[-1].replace(beside / RESERVE_FILE)
    for left in beside.iterdir():
        if left.name != RESERVE_FILE:
            left.unlink()


def _fill(beside: Path, settings: RaftSettings, state: bytes, has_vote: bool) -> None:
    marker = Marker(settings.cluster, settings.node_id, settings.group, settings.peers)
    directory = DataDirectory(beside, marker, settings.fsync)
    try:
        if has_vote:
            _begin(beside, state, settings.fsync)
            directory.admit()
        else:
            replace_durably(beside / "known", seal(KNOWN, state), settings.fsync)
    finally:
        directory.close()


def known_before(directory: Path) -> bytes | None:
    """The state this member had when it entered the group; None once it is admitted and has the
    group's own state. JournalError if it cannot be read."""
    marker = read_marker(directory)
    path = directory / "known"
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
    journal.close()


def forget_earlier(data: Path, group: int) -> None:
    """Remove the logs of earlier groups: this member takes part in a later one."""
    for path in (data / "raft", *data.glob("raft-*")):
        match = _NAME.fullmatch(path.name)
        if (group and path.name == "raft") or (match and int(match[1]) < group):
            with suppress(OSError):  # a broken old disk must not keep it out of the later group
                remove_log(path)


def remove_log(directory: Path) -> None:
    """Remove the files of a log, also behind a link; OSError on failure. Other files stay, since
    a link or a mount point may lead to a disk that has other uses."""
    for name in _FILES:
        (directory / name).unlink(missing_ok=True)
        (directory / f"{name}.new").unlink(missing_ok=True)
    with suppress(OSError):  # a link, a mount point, or not empty
        directory.rmdir()
