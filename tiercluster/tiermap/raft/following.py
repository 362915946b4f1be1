"""Following: the log is truncated only on a conflict, and acknowledged only once it is on disk."""

from __future__ import annotations

import logging
from typing import Generic, TypeVar

from pysyncobj import FAIL_REASON
from pysyncobj.node import Node

from .files import REJOIN, DamagedError
from .journal import Entry
from .machine import Machine
from .messages import Body
from .pysyncobj_private import Internals
from .pysyncobj_setup import FOLLOWER, call_back
from .snapshot import Snapshot

log = logging.getLogger(__name__)
S = TypeVar("S")


class DivergedError(DamagedError):
    """An entry that is committed here is not the one that the cluster committed."""


class Following(Internals, Generic[S]):
    """The rewritten append_entries handler (H2, H3, H5), and snapshots (H8)."""

    _machine: Machine[S]
    state: S
    _confirmed = ("", 0, 0)  # leader, term, index of the last acknowledgement
    _confirmed_at = 0.0

    def _SyncObj__sendNextNodeIdx(
        self, node: Node, reset: bool = False, nextNodeIdx: int = 1, success: bool = False
    ) -> None:
        self._SyncObj__transport.send(
            node,
            {
                "type": "next_node_idx",
                "next_node_idx": nextNodeIdx,
                "reset": reset,
                "success": success,
                "term": self.term,
            },
        )

    def _on_append_entries(self, node: Node, message: Body) -> None:
        if not self._admission.may_follow:
            return
        if message["term"] < self.term:
            self._SyncObj__sendNextNodeIdx(node)  # our term tells the sender that it was deposed
            return
        self._follow(node, message)
        if "prevLogIdx" in message:
            self._take_entries(node, message)
        elif message["serialized"] is not None:
            snapshot = self._snapshots.feed(node, tuple(message["serialized"]))
            if snapshot is not None:
                self._take_snapshot(node, snapshot)

    def _follow(self, leader: Node, message: Body) -> None:
        self._postpone_election()
        self._leader_heard_at = self._clock()
        if message["term"] > self.term:
            self._SyncObj__setCurrentTerm(message["term"], None)
        if self._SyncObj__raftLeader != leader:
            self._SyncObj__onLeaderChanged()
        self._SyncObj__raftLeader = leader
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__leaderCommitIndex = message["commit_index"]

    def _take_entries(self, leader: Node, message: Body) -> None:
        """Raft's AppendEntries: nothing is truncated without a conflict (H3)."""
        journal = self._SyncObj__raftLog
        first, last = journal[0][1], journal[-1][1]
        prev, entries = message["prevLogIdx"], message["entries"]
        if prev is None or prev > last:
            self._SyncObj__sendNextNodeIdx(leader, reset=True, nextNodeIdx=last + 1)
            return
        if entries and entries[0][1] != prev + 1:
            return
        if prev < first:
            # Trimmed entries were committed, so they are the same in every leader's log.
            entries = entries[first - prev :]
            prev = min(first, prev + len(message["entries"]))
        elif journal[prev - first][2] != message["prevLogTerm"]:
            self._refuse_if_committed(prev)
            self._SyncObj__sendNextNodeIdx(leader, reset=True, nextNodeIdx=self._conflict(prev))
            return
        self._merge(entries)
        verified = prev + len(entries)
        self._advance_commit(min(message["commit_index"], verified))
        if entries or self._is_worth_saying((leader.id, self.term, verified)):
            self._SyncObj__sendNextNodeIdx(leader, nextNodeIdx=verified + 1, success=True)

    def _is_worth_saying(self, confirmed: tuple[str, int, int]) -> bool:
        """Whether a heartbeat needs an answer. An acknowledgement that the leader already has is
        repeated only now and then, to show that this member is alive."""
        now = self._clock()
        again_at = self._confirmed_at + self.conf.leaderFallbackTimeout / 3
        if confirmed == self._confirmed and now < again_at:
            return False
        self._confirmed, self._confirmed_at = confirmed, now
        return True

    def _merge(self, entries: list[Entry]) -> None:
        """Append new entries, drop only conflicting ones, and sync the log."""
        journal = self._SyncObj__raftLog
        first, last = journal[0][1], journal[-1][1]
        known = 0
        while known < len(entries):
            _, index, term = entries[known]
            if index > last or journal[index - first][2] != term:
                break
            known += 1
        new = entries[known:]
        if new and new[0][1] <= last:
            self._refuse_if_committed(new[0][1])
            journal.deleteEntriesFrom(new[0][1] - first)
        journal.extend(new)
        journal.sync()

    def _conflict(self, index: int) -> int:
        """Where the leader should start: the whole conflicting term is skipped at once."""
        journal = self._SyncObj__raftLog
        first = journal[0][1]
        term = journal[index - first][2]
        while index - 1 > self.commit_index and journal[index - 1 - first][2] == term:
            index -= 1
        return index

    def _refuse_if_committed(self, index: int) -> None:
        if index <= self.commit_index:
            raise DivergedError(
                f"entry {index} is committed here ({self.commit_index}) and differs from the "
                f"leader's: this member's log has diverged; {REJOIN}"
            )

    def _advance_commit(self, index: int) -> None:
        if index > self.commit_index:
            self._SyncObj__raftCommitIndex = index
            self._SyncObj__raftLog.setRaftCommitIndex(index)

    def _take_snapshot(self, leader: Node, snapshot: Snapshot) -> None:
        """Install a snapshot. It verifies the log up to its own index, no further (H2)."""
        if snapshot.index > self.commit_index:
            try:
                state = self._machine.decode(snapshot.state)
            except ValueError:
                log.critical("the leader's snapshot at %d cannot be read here", snapshot.index)
                return
            self._snapshots.write(snapshot)
            self._restore(snapshot, state)
        self._SyncObj__sendNextNodeIdx(leader, nextNodeIdx=snapshot.index + 1, success=True)

    def _load_snapshot(self) -> None:
        """Load the snapshot at start; DamagedError if entries between it and the log are
        missing."""
        snapshot, first = self._snapshots.read(), self._SyncObj__raftLog[0][1]
        if first > (1 if snapshot is None else snapshot.previous[1]):
            raise DamagedError(
                f"the log starts at entry {first}, its snapshot is missing; {REJOIN}"
            )
        if snapshot is None:
            return
        try:
            state = self._machine.decode(snapshot.state)
        except ValueError as error:
            raise DamagedError(f"{self._snapshots.path}: {error}; {REJOIN}") from error
        self._restore(snapshot, state)

    def _restore(self, snapshot: Snapshot, state: S) -> None:
        """Set state and log from a durable snapshot. Later entries are kept if the log contains the
        snapshot's last one, so a crash between snapshot and trim loses nothing (H8)."""
        journal = self._SyncObj__raftLog
        at = snapshot.index - journal[0][1]
        holds_it = at < len(journal) and journal[at][1:] == snapshot.last[1:]
        kept = journal[at + 1 :] if holds_it else []
        if not (holds_it and at == 1):
            journal.replace([snapshot.previous, snapshot.last, *kept])
        self.state = state
        self._SyncObj__raftLastApplied = snapshot.index
        self._advance_commit(snapshot.index)
        waiting = self._SyncObj__commandsWaitingCommit
        for index in [index for index in waiting if index <= snapshot.index]:
            for _, callback in waiting.pop(index):
                call_back(callback, None, FAIL_REASON.UNKNOWN_OUTCOME)

    def _SyncObj__tryLogCompaction(self) -> None:
        """Write a durable snapshot, and only then trim the log (H8)."""
        journal = self._SyncObj__raftLog
        is_forced = self._SyncObj__forceLogCompaction
        if len(journal) <= self.conf.logCompactionMinEntries and not is_forced:
            return
        self._SyncObj__forceLogCompaction = False
        at = self.raftLastApplied - journal[0][1]
        if at < 2:  # a trimmed log starts with two entries: nothing before them
            return
        journal.sync()
        state = self._machine.encode(self.state)
        self._snapshots.write(Snapshot(state, journal[at], journal[at - 1]))
        journal.deleteEntriesTo(at - 1)
