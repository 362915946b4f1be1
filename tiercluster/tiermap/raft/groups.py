"""Manages the Raft logs on disk: each change of the voters starts a new "group" with its own log.

A group's number is the map version that named its voters (`TierMap.voters_since`). Group 0 has the
voters that the cluster was founded with.

    group 0, the voters of --peer --its log names others at version 17--> group 17 --> ...

Within a group the voters never change, so all guarantees of fixed-membership Raft hold. A group
ends with the entry that names the next voters: later entries have no effect
(`Application.until_voters_change`). A log is totally ordered, so there is one successor, whose log
begins with the state at that entry ("Stoppable Paxos", Lamport, Malkhi and Zhou, 2008).

A member that enters a group with that state may vote at once, provided it has never been in the
group before and so cannot have forgotten a promise (`may_vote_at_once`). All others are admitted
as if they had lost their disk (admission.py).
"""

from __future__ import annotations

import re
from contextlib import closing, suppress
from dataclasses import dataclass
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
from .journal import Entry, Journal, index_of, term_of
from .pysyncobj_setup import NO_OP, frame_of
from .settings import MAX_SNAPSHOT_BYTES, RaftSettings
from .snapshot import Snapshot, SnapshotStore

_DIRECTORY_NAME = re.compile(r"raft-([1-9][0-9]{0,18})")
_FILES = ("journal", "snapshot", "vote", "known", "member", "lock", RESERVE_FILE)
# A group's log starts at a higher index than an empty log, so empty members are sent the snapshot.
FIRST: tuple[Entry, Entry] = ((NO_OP, 10, FIRST_TERM), (NO_OP, 11, FIRST_TERM))
KNOWN = b"tcK1"
NOBODY = "(the last voters)"  # placeholder for the candidate voted for in term 1


@dataclass(frozen=True, slots=True)
class Participation:
    """A node's role in one group of voters.

    Attributes:
        node: The node's id.
        group: The map version that named the group's voters; 0 for the configured voters.
        peers: The group's other voters.
        is_voter: Whether the node is one of the group's voters.
        may_vote_at_once: Whether the node may vote without first catching up with the others.
    """

    node: str
    group: int
    peers: Voters = ()
    is_voter: bool = False
    may_vote_at_once: bool = False

    def fits(self, tier_map: TierMap) -> bool:
        """Return whether the node can keep its current Raft role (voter or not) under this map."""
        # A group is numbered by the map version in which its voters were chosen.
        group_in_map = tier_map.voters_since
        voters_in_map = set(tier_map.voter_ids)
        if not voters_in_map or group_in_map < self.group:
            return True  # The map is empty or outdated, and says nothing about the current voters.
        if group_in_map > self.group:
            return False  # The voters have changed since.

        if not self.is_voter:
            return self.node not in voters_in_map
        peer_ids = {node for node, _ in self.peers}
        return voters_in_map == peer_ids | {self.node}

    def after(self, tier_map: TierMap, process: str, had_vote: bool) -> Participation:
        """Return the node's Raft role (voter or not, and with which peers) under a new tier map.

        Args:
            tier_map: The new map.
            process: The id of the node's running process.
            had_vote: Whether the node was a voter in an earlier group, and still has that disk.
        """
        group = tier_map.voters_since  # A group's number is the version that chose its voters.
        peers = tuple(
            (node, address) for node, address in tier_map.raft_voters if node != self.node
        )
        is_voter = self.node in tier_map.voter_ids

        # A voter normally has to catch up with its peers before it votes, in case it has forgotten
        # an earlier vote. On entering a new group, it may be able to rule that out.
        votes_at_once = False
        if is_voter and group > self.group:
            member = tier_map.member(self.node)
            has_not_restarted = member is not None and member.process == process
            votes_at_once = may_vote_at_once(group, tier_map.version, had_vote, has_not_restarted)

        return Participation(
            node=self.node,
            group=group,
            peers=peers,
            is_voter=is_voter,
            may_vote_at_once=votes_at_once,
        )

    def is_given_up_by(self, tier_map: TierMap) -> bool:
        """Return whether this node's Raft log is obsolete, as the voters were replaced by force.

        A forced replacement is not recorded in the old log, so the old voters could elect a leader
        again at each start. The node must use ``tier_map`` instead of that log.
        """
        return self.is_voter and tier_map.recovery_version > self.group


def may_vote_at_once(group: int, version: int, had_vote: bool, has_run_since_change: bool) -> bool:
    """Return whether a member may start the Raft log of a new set of voters, and vote at once.

    Args:
        group: The map version that named the new voters.
        version: The version of the member's own map.
        had_vote: The member's disk has survived from an earlier set of voters.
        has_run_since_change: The member's process has been running since the voters were changed.
    """
    has_initial_state = version == group

    # The member must also be sure that it has not voted in this group before. Otherwise:
    #   1. B enters a new group, and votes for A in its first election.
    #   2. B loses its disk and restarts. It follows a member that still has the group's first map.
    #   3. B begins the group again from that map, and votes for C in the same term.
    would_remember_vote = had_vote or has_run_since_change
    return has_initial_state and would_remember_vote


def directory_of(data: Path, group: int) -> Path:
    """Return the directory of a group's log, inside the node's data directory."""
    return data / (f"raft-{group}" if group else "raft")


def newest_group(data: Path) -> int:
    """Return the number of the newest group of voters that has a log in the data directory."""
    newest = 0
    for path in data.glob("raft-*"):
        match = _DIRECTORY_NAME.fullmatch(path.name)
        if match:
            newest = max(newest, int(match[1]))
    return newest


def least_index(settings: RaftSettings) -> int:
    """Return the Raft log index that some peer must have reached before this member may vote.

    The index is above that of an empty log if the cluster is known to have had a state already.
    That keeps members with empty disks from starting the cluster anew.
    """
    if settings.group:
        return index_of(FIRST[-1])

    has_seen_state = (settings.directory / "known").exists()
    return EMPTY_INDEX + 1 if has_seen_state else EMPTY_INDEX


def peers_of(data: Path, group: int) -> tuple[tuple[str, str], ...] | None:
    """Read the ids and addresses of a group's other voters; None if the group is not on disk.

    Raises:
        JournalError: The group's marker file cannot be read.
    """
    marker = read_marker(directory_of(data, group))
    return None if marker is None else marker.peers


def founder_commands(directory: Path) -> list[bytes] | None:
    """Return all commands since the cluster's very beginning, if this Raft log has them.

    That is so for the log of a sole voter that started from nothing. The caller replays the
    commands, to find out whether the node ever founded a cluster. For any other log, return None.

    Raises:
        JournalError: The log cannot be read.
    """
    marker = read_marker(directory)
    is_sole_voter = marker is not None and not marker.peers
    if not is_sole_voter:
        return None

    # The log is not the whole history if either of these files holds a state that precedes it.
    has_earlier_state = (directory / "known").exists() or (directory / "snapshot").exists()
    if has_earlier_state or not (directory / "journal").exists():
        return None

    with closing(Journal(directory)) as journal:
        is_trimmed = len(journal) > 0 and journal.first_index != EMPTY_INDEX
        if is_trimmed:
            return None
        frames = [frame_of(command) for command, _, _ in journal[:]]
    return [frame for frame in frames if frame]  # without the no-ops


def enter(settings: RaftSettings, state: bytes, has_vote: bool) -> None:
    """Create this member's directory for a new group of voters, unless it exists.

    Args:
        settings: The directory, the group and its voters.
        state: The encoded tier map with which the member enters the group.
        has_vote: If true, the new log starts from ``state``, and the member may vote at once.
            Otherwise the member gets the log from its peers, and saves ``state`` only for its next
            start.

    Raises:
        JournalError: The directory cannot be written.
    """
    directory = settings.directory
    try:
        if not directory.exists():
            # Build it under another name, so that a crash leaves no half-written directory.
            staging = directory.with_name(f"{directory.name}.new")
            _prepare_staging_directory(staging)
            _write_initial_files(staging, settings, state, has_vote)
            staging.rename(directory)
        elif not (directory / "member").exists():
            # The file that names the directory's owner is missing. The directory was emptied by
            # hand, or is a new mount point. Save the state, so that the member knows its cluster.
            replace_durably(directory / "known", seal(KNOWN, state), settings.fsync)

        if settings.fsync:
            sync_directory(directory.parent)
    except OSError as error:
        raise cannot_write(directory, error) from error


def _prepare_staging_directory(staging: Path) -> None:
    """Make an empty directory for a new Raft log, and move an earlier log's reserve file into it.

    The reserve is a dummy file, which is shrunk to make room when the disk is full. It is moved
    rather than recreated, because another program could take the freed space.
    """
    reserve_directory = largest_reserve(staging.parent)
    # If the disk is too full even for a directory, this frees some of the reserve.
    with_reserve(reserve_directory, lambda: staging.mkdir(parents=True, exist_ok=True))

    # This fails if there is no reserve, or if it is on another disk and so of no use here.
    with suppress(OSError):
        (reserve_directory / RESERVE_FILE).replace(staging / RESERVE_FILE)

    # Remove whatever an interrupted attempt has left behind.
    for leftover in staging.iterdir():
        if leftover.name != RESERVE_FILE:
            leftover.unlink()


def _write_initial_files(
    staging: Path, settings: RaftSettings, state: bytes, has_vote: bool
) -> None:
    """Fill a new group's directory: with a log if the member may vote, or else with the state."""
    marker = Marker(settings.cluster, settings.node_id, settings.group, settings.peers)
    directory = DataDirectory(staging, marker, settings.fsync)
    try:
        if has_vote:
            _start_log_from_state(staging, state, settings.fsync)
            directory.admit()
        else:
            replace_durably(staging / "known", seal(KNOWN, state), settings.fsync)
    finally:
        directory.close()


def known_before(directory: Path) -> bytes | None:
    """Read the encoded state that this member had when it entered its group of voters.

    Returns:
        None if no state was saved, or once the member may vote and has the group's own state.

    Raises:
        JournalError: The files cannot be read.
    """
    marker = read_marker(directory)
    if marker is None:
        return None
    if marker.admitted and (directory / "snapshot").exists():
        return None

    path = directory / "known"
    data = read_file(path, MAX_SNAPSHOT_BYTES)
    return None if data is None else unseal(path, KNOWN, data)


def _start_log_from_state(directory: Path, state: bytes, fsync: bool) -> None:
    """Write the snapshot and the first entries with which all voters of a new group begin."""
    previous_entry, last_entry = FIRST
    snapshot = Snapshot(state=state, last=last_entry, previous=previous_entry)
    SnapshotStore(directory / "snapshot", fsync).write(snapshot)

    journal = Journal(directory, fsync)
    journal.extend(FIRST)
    journal.setCurrentTerm(term_of(last_entry), NOBODY)
    journal.close()


def forget_earlier(data: Path, group: int) -> None:
    """Delete the Raft logs of the groups of voters that came before this one."""
    earlier_directories = []
    if group > 0:
        earlier_directories.append(directory_of(data, 0))
    for path in data.glob("raft-*"):
        match = _DIRECTORY_NAME.fullmatch(path.name)
        if match and int(match[1]) < group:
            earlier_directories.append(path)

    for directory in earlier_directories:
        with suppress(OSError):  # A broken old disk must not keep the node out of the new group.
            remove_log(directory)


def remove_log(directory: Path) -> None:
    """Remove the files of a Raft log, even if the directory is a symbolic link.

    Other files stay, since a link or a mount point may lead to a disk that has other uses.

    Raises:
        OSError: A file cannot be removed.
    """
    for name in _FILES:
        (directory / name).unlink(missing_ok=True)
        (directory / f"{name}.new").unlink(missing_ok=True)

    with suppress(OSError):  # It may be a link or a mount point, or have other files.
        directory.rmdir()
