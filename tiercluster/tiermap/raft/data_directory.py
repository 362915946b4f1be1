"""Locks a Raft directory, and records which member it belongs to and whether that one may vote.

A lock on the directory keeps a second process out. The marker file ``member`` names the cluster,
the node and the other voters, and says whether the member was admitted to voting (see
admission.py). A wiped directory has no marker: its member has forgotten its promises, and may not
vote.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from pathlib import Path

from .files import (
    REJOIN,
    DamagedError,
    JournalError,
    lock_directory,
    read_file,
    replace_durably,
    seal_record,
    unseal_record,
)

MAGIC = b"tcM1"
MAX_BYTES = 65536
_LOG_FILES = frozenset({"journal", "vote"})


@dataclass(frozen=True, slots=True)
class Marker:
    """The content of the file ``member``, which says whose Raft directory this is.

    Attributes:
        cluster: The cluster's name.
        node: This member's id.
        group: The group of voters that the log belongs to (groups.py).
        peers: The id and address of every other voter.
        admitted: Whether the member may vote (admission.py).
    """

    cluster: str
    node: str
    group: int = 0
    peers: tuple[tuple[str, str], ...] = ()
    admitted: bool = False

    @property
    def voters(self) -> str:
        return ", ".join(sorted([self.node, *(node for node, _ in self.peers)]))


class DataDirectory:
    """A Raft directory that this process has locked and checked.

    Raises:
        JournalError: The directory cannot be locked or used.
        DamagedError: The content belongs to another node, has other voters, or is incomplete.
    """

    def __init__(self, path: Path, marker: Marker, fsync: bool = True) -> None:
        self.path = path
        self._marker = marker
        self._fsync = fsync
        self._lock = _lock(path)
        try:
            self._check_marker()
        except BaseException:
            self.close()
            raise

    @property
    def admitted(self) -> bool:
        return self._marker.admitted

    def admit(self) -> None:
        """Let this member vote from now on, also after a restart."""
        self._write(replace(self._marker, admitted=True))

    def close(self) -> None:
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def _check_marker(self) -> None:
        """Check that the directory belongs to this member, and that none of its files is missing.

        A marker file names the member, and says whether it may vote (is admitted). This method
        creates that file in a new directory, and otherwise brings it up to date.
        """
        stored = read_marker(self.path)
        log_files = {name for name in _LOG_FILES if (self.path / name).exists()}

        if stored is None:
            if log_files:
                raise DamagedError(
                    f"{self.path} holds a Raft log, but not the file that says which node the log "
                    f"belongs to; {REJOIN}"
                )
            self._write(self._marker)
            return

        self._check_owner(stored)
        if stored.admitted:
            self._check_can_keep_voting(stored, log_files)

        # Take the peers' addresses from the settings, but keep the stored permission to vote.
        updated = replace(self._marker, admitted=stored.admitted)
        if updated != stored:
            self._write(updated)
        self._marker = updated

    def _check_owner(self, stored: Marker) -> None:
        """Raise DamagedError if the directory belongs to another node or cluster."""
        ours = self._marker
        if stored.cluster != ours.cluster or stored.node != ours.node:
            raise DamagedError(
                f"{self.path} belongs to node {stored.node!r} of cluster {stored.cluster!r}, but "
                f"this is node {ours.node!r} of cluster {ours.cluster!r}: give this node its own "
                "--data directory"
            )

    def _check_can_keep_voting(self, stored: Marker, log_files: set[str]) -> None:
        """Check that a member with a vote can safely go on voting.

        Raises:
            DamagedError: The configured voters differ from the stored ones, or a log file is lost.
        """
        if stored.voters != self._marker.voters:
            raise DamagedError(
                f"{self.path} was created with the voters {stored.voters}, but --peer lists "
                f"{self._marker.voters}: start this node with the same --peer as before. To "
                "change the voters, run `tiercluster voter` while the cluster is running"
            )

        missing_files = sorted(_LOG_FILES - log_files)
        if missing_files:
            raise DamagedError(
                f"{self.path} lacks {' and '.join(missing_files)}, so the record of this "
                f"member's votes in Raft elections may be lost; {REJOIN}"
            )

    def _write(self, marker: Marker) -> None:
        replace_durably(self.path / "member", seal_record(MAGIC, marker), self._fsync)
        self._marker = marker


def read_marker(directory: Path) -> Marker | None:
    """Read the file that says whose Raft directory this is; return None if it is missing.

    Raises:
        JournalError: The file is unreadable, or corrupt (DamagedError).
    """
    path = directory / "member"
    data = read_file(path, MAX_BYTES)
    return None if data is None else unseal_record(Marker, path, MAGIC, data, MAX_BYTES)


def _lock(path: Path) -> int:
    """Lock the directory and return the lock's file descriptor, or raise JournalError."""
    try:
        return lock_directory(path)
    except BlockingIOError as error:
        raise JournalError(f"{path} is in use by another process") from error
    except OSError as error:
        raise JournalError(f"cannot use {path}: {error.strerror or error}") from error
