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
    largest_reserve,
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
    """A node's role in one group of voters.

    Each change of the Raft voters starts a new numbered group, which has its own log.

    Attributes:
        node: The node's id.
        group: The map version that named the group's voters; 0 for the configured voters.
        peers: The group's other voters.
        is_voter: Whether the node is one of the group's voters.
        may_begin: Whether the node may vote at once, without first catching up with the other
            voters.
    """

    node: str
    group: int
    peers: Voters = ()
    is_voter: bool = False
    may_begin: bool = False

    def fits(self, tier_map: TierMap) -> bool:
        """Return whether the node can keep its current Raft role under this tier map.

        That is so if the map agrees with the role, names no voters, or predates the role.
        """
        voters = set(dict(tier_map.raft_voters))
        if not voters or tier_map.voters_since < self.group:
            return True
        if tier_map.voters_since > self.group:
            return False
        if not self.is_voter:
            return self.node not in voters
        return voters == {self.node, *dict(self.peers)}

    def after(self, tier_map: TierMap, process: str, had_vote: bool) -> Participation:
        """Return the node's Raft role (voter or not, and with which peers) under a new tier map.

        Args:
            tier_map: The new map.
            process: The id of the node's running process, as in `Member.process`.
            had_vote: Whether the node's disk still has the vote of an earlier group.
        """
        group = tier_map.voters_since
        me = tier_map.member(self.node)
        peers = tuple(voter for voter in tier_map.raft_voters if voter[0] != self.node)
        is_voter = peers != tier_map.raft_voters
        was_there = me is not None and me.process == process
        begins = group > self.group and may_begin(group, tier_map.version, had_vote, was_there)
        return Participation(self.node, group, peers, is_voter, is_voter and begins)

    def is_given_up_by(self, tier_map: TierMap) -> bool:
        """Return whether this node's Raft log is obsolete, as the voters were replaced by force.

        A forced replacement is not recorded in the old log, so the old voters could elect a leader
        again at each start. The node must use ``tier_map`` instead of that log.
        """
        return self.is_voter and tier_map.recovered_in > self.group


def may_begin(group: int, version: int, had_vote: bool, was_there: bool) -> bool:
    """Return whether a member may start the Raft log of a new set of voters, and vote at once.

    Its map ``version`` must be the one that named those voters (``group``). It must also be sure
    that it has not voted among them before and forgotten that: either its disk has survived from an
    earlier set of voters (``had_vote``), or its process has been running since the change
    (``was_there``).
    """
    # The state alone is not enough:
    #   1. B enters a new group, and votes for A in its first election.
    #   2. B loses its disk and restarts. It follows a member that still has the group's first map.
    #   3. B begins the group again from that map, and votes for C in the same term.
    return version == group and (had_vote or was_there)


def directory_of(data: Path, group: int) -> Path:
    return data / (f"raft-{group}" if group else "raft")


def newest_group(data: Path) -> int:
    """Return the number of the newest group of voters that has a directory on this disk.

    Each change of the Raft voters starts a new numbered group, which has its own log.
    """
    found = [_NAME.fullmatch(path.name) for path in data.glob("raft-*")]
    return max((int(match[1]) for match in found if match), default=0)


def least_index(settings: RaftSettings) -> int:
    """Return the Raft log index that some peer must have reached before this member may vote.

    The index is above that of an empty log if the cluster is known to have had a state already.
    That keeps members with empty disks from starting the cluster anew.
    """
    if settings.group:
        return FIRST[-1][1]
    return EMPTY_INDEX + (settings.directory / "known").exists()


def peers_of(data: Path, group: int) -> tuple[tuple[str, str], ...] | None:
    """Read the ids and addresses of a group's other voters; None if the group is not on disk.

    Each change of the Raft voters starts a new numbered group, which has its own log.

    Raises:
        JournalError: The group's marker file cannot be read.
    """
    marker = read_marker(directory_of(data, group))
    return None if marker is None else marker.peers


def founder_commands(directory: Path) -> list[bytes] | None:
    """Read all commands from a Raft log that a sole voter began from an empty state.

    Returns:
        The encoded commands; None for any other directory, and once the log has been trimmed.

    Raises:
        JournalError: The log cannot be read.
    """
    marker = read_marker(directory)
    names = {name for name in ("journal", "known", "snapshot") if (directory / name).exists()}
    if marker is None or marker.peers or names != {"journal"}:
        return None
    with closing(Journal(directory)) as journal:
        if len(journal) and journal.first_index != EMPTY_INDEX:
            return None
        return [frame for command, _, _ in journal[:] if (frame := frame_of(command))]


def enter(settings: RaftSettings, state: bytes, has_vote: bool) -> None:
    """Create this member's directory for a group of voters atomically, unless it exists.

    Each change of the Raft voters starts a new numbered group, which has its own log.

    Args:
        settings: The directory, the group and its voters.
        state: The encoded state with which the member enters the group.
        has_vote: If true, the log starts from ``state``, and the member may vote at once. Otherwise
            ``state`` is only saved for `known_before`.

    Raises:
        JournalError: The directory cannot be written.
    """
    path = settings.directory
    staging = path.with_name(f"{path.name}.new")
    try:
        if not path.exists():
            _prepare(staging)
            _fill(staging, settings, state, has_vote)
            staging.rename(path)
        elif not (path / "member").exists():  # emptied by hand, or a new mount point
            replace_durably(path / "known", seal(KNOWN, state), settings.fsync)
        if settings.fsync:
            sync_directory(path.parent)
    except OSError as error:
        raise cannot_write(path, error) from error


def _prepare(staging: Path) -> None:
    """Make an empty directory for a new Raft log, and move an earlier log's reserve file into it.

    A reserve file only occupies disk space, to be released when the disk is full. The largest one
    is moved rather than recreated, because another program could take the freed space.
    """
    earlier = largest_reserve(staging.parent)
    with_reserve(earlier, partial(staging.mkdir, parents=True, exist_ok=True))
    with suppress(OSError):  # there is none, or it is on another disk, whose room is of no use here
        (earlier / RESERVE_FILE).replace(staging / RESERVE_FILE)
    for left in staging.iterdir():
        if left.name != RESERVE_FILE:
            left.unlink()


def _fill(staging: Path, settings: RaftSettings, state: bytes, has_vote: bool) -> None:
    marker = Marker(settings.cluster, settings.node_id, settings.group, settings.peers)
    directory = DataDirectory(staging, marker, settings.fsync)
    try:
        if has_vote:
            _begin(staging, state, settings.fsync)
            directory.admit()
        else:
            replace_durably(staging / "known", seal(KNOWN, state), settings.fsync)
    finally:
        directory.close()


def known_before(directory: Path) -> bytes | None:
    """Read the encoded state that this member had when it entered its group of voters.

    Each change of the Raft voters starts a new numbered group, which has its own log.

    Returns:
        None if no state was saved, or once the member is admitted and has the group's own state.

    Raises:
        JournalError: The files cannot be read.
    """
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
    """Delete the Raft logs of the sets of voters that preceded the set numbered ``group``."""
    for path in (data / "raft", *data.glob("raft-*")):
        match = _NAME.fullmatch(path.name)
        if (group and path.name == "raft") or (match and int(match[1]) < group):
            with suppress(OSError):  # a broken old disk must not keep it out of the later group
                remove_log(path)


def remove_log(directory: Path) -> None:
    """Remove the files of a Raft log, even if the directory is a symbolic link.

    Other files stay, since a link or a mount point may lead to a disk that has other uses.

    Raises:
        OSError: A file cannot be removed.
    """
    for name in _FILES:
        (directory / name).unlink(missing_ok=True)
        (directory / f"{name}.new").unlink(missing_ok=True)
    with suppress(OSError):  # a link, a mount point, or not empty
        directory.rmdir()
