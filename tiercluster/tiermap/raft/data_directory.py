"""The raft directory: the member it belongs to, and whether that member may vote.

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
        mine = self._marker
        found = read_marker(self.path)
        names = {name for name in ("journal", "vote") if (self.path / name).exists()}
        if found is None:
            if names:
                raise DamagedError(f"{self.path} holds a log but no marker of its owner; {REJOIN}")
            self._write(mine)
            return
        if (found.cluster, found.node) != (mine.cluster, mine.node):
            raise DamagedError(
                f"{self.path} belongs to node {found.node!r} of cluster {found.cluster!r}, this "
                f"is node {mine.node!r} of cluster {mine.cluster!r}: give it its own directory"
            )
        if found.admitted and found.voters != mine.voters:
            raise DamagedError(
                f"{self.path} was created with the voters {found.voters}, but --peer lists "
                f"{mine.voters}: start it with the same voters as before, and change them while "
                "they are running, with `tiercluster voter`"
            )
        if found.admitted and names != {"journal", "vote"}:
            raise DamagedError(
                f"{self.path} lacks {' and '.join(sorted({'journal', 'vote'} - names))}: this "
                f"member may have voted and forgotten it; {REJOIN}"
            )
        if found != (current := replace(mine, admitted=found.admitted)):
            self._write(current)
        self._marker = current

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
    try:
        return lock_directory(path)
    except BlockingIOError as error:
        raise JournalError(f"{path} is in use by another process") from error
    except OSError as error:
        raise JournalError(f"cannot use {path}: {error.strerror or error}") from error
