"""pysyncobj 0.3.17 with its known hazards closed, by overriding the private methods in question.

docs/decisions/0003-raft-hardening.md describes the hazards, H1 to H18, and the override that closes
each. The append_entries handler is rewritten: it compares entries before it cuts any, acknowledges
only entries that are on disk, and advances the commit index only as far as the current message has
verified the log.
"""

from __future__ import annotations

import logging
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated
from pysyncobj.node import Node

from .admission import Adopt, VoterAdmission
from .files import REJOIN, DamagedError, JournalError
from .journal import Entry, Journal
from .links import Links, OwnStatus
from .machine import Machine
from .messages import Body, PeerHello
from .pysyncobj_setup import (
    BARRIER,
    FOLLOWER,
    LEADER,
    NO_OP,
    REGULAR,
    NullNotifier,
    call_back,
    close_pipe,
    is_append,
)
from .snapshot import Snapshot, SnapshotStore

S = TypeVar("S")

# --- Pysyncobj private ----------------------------------------------------------------------------
# The private state of pysyncobj that we rely on, named and typed in one place.

Callback = Callable[..., None]


class Internals(SyncObj):  # type: ignore[misc]
    """Attributes named ``_SyncObj__...`` are the library's private ones; the others are ours."""

    _SyncObj__raftLog: Journal
    _SyncObj__raftState: int
    _SyncObj__raftCurrentTerm: int
    _SyncObj__votedForNodeId: str | None
    _SyncObj__raftLeader: Node | None
    _SyncObj__raftElectionDeadline: float
    _SyncObj__raftCommitIndex: int
    _SyncObj__raftLastApplied: int
    _SyncObj__raftNextIndex: dict[Node, int]
    _SyncObj__raftMatchIndex: dict[Node, int]
    _SyncObj__lastResponseTime: dict[Node, float]
    _SyncObj__newAppendEntriesTime: float
    _SyncObj__leaderCommitIndex: int | None
    _SyncObj__commandsWaitingReply: dict[int, Callback]
    _SyncObj__commandsWaitingCommit: dict[int, list[tuple[int, Callback]]]
    _SyncObj__commandsLocalCounter: int
    _SyncObj__forceLogCompaction: bool
    _SyncObj__needLoadDumpFile: bool
    _SyncObj__serializer: SnapshotStore
    _SyncObj__pipeNotifier: Any
    _SyncObj__transport: Links

    _admission: VoterAdmission
    _prevote: PreVote
    _snapshots: SnapshotStore
    _clock: Callable[[], float]
    _leader_heard_at: float
    _confirmed_at: float

    @property
    def is_leader(self) -> bool:
        return self._SyncObj__raftState == LEADER

    @property
    def commit_index(self) -> int:
        return self._SyncObj__raftCommitIndex

    @property
    def term(self) -> int:
        return self._SyncObj__raftCurrentTerm

    def _postpone_election(self) -> None:
        timeout = self._SyncObj__generateRaftTimeout()
        self._SyncObj__raftElectionDeadline = self._clock() + timeout

    def _step_down(self, term: int, hurries: bool = False) -> None:
        """Follow in ``term``, with no leader yet; ``hurries`` keeps the current election
        deadline."""
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None
        self._SyncObj__onLeaderChanged()
        if not hurries:
            self._postpone_election()


# --- Elections ------------------------------------------------------------------------------------
# Elections: votes count once, only admitted members give them, and a pre-vote comes first.


class Elections(Internals):
    """The override of the candidacy check, and the handlers of vote messages."""

    _voted_for_us: tuple[int, set[str]]

    def _SyncObj__connectedToAnyone(self) -> bool:
        """Whether to stand for election now; called when the election timeout has passed."""
        if not self._admission.may_lead(self._SyncObj__raftLog[-1][1]):
            return False
        now = self._clock()
        if self._prevote.has_won(now):
            return True
        if self._prevote.begins_round(now):
            last = self._SyncObj__raftLog[-1]
            for node in self.otherNodes:
                self._SyncObj__transport.send(
                    node,
                    {
                        "type": "pre_vote",
                        "round": self._prevote.round,
                        "last_log_index": last[1],
                        "last_log_term": last[2],
                    },
                )
        return False

    def _on_pre_vote(self, node: Node, message: Body) -> None:
        granted = self._would_vote(message)
        if granted:
            self._give_way()
        self._SyncObj__transport.send(
            node,
            {
                "type": "pre_vote_answer",
                "round": message["round"],
                "term": self.term,
                "granted": granted,
            },
        )

    def _give_way(self) -> None:
        """Postpone our own candidacy in favour of another member's. Two candidates at once split
        the votes and lose an election timeout. The delay is random, so that two members that asked
        each other do not collide again."""
        spread = self._SyncObj__generateRaftTimeout() - self.conf.raftMinTimeout
        deadline = self._clock() + (spread + self.conf.appendEntriesPeriod) / 4
        self._SyncObj__raftElectionDeadline = max(self._SyncObj__raftElectionDeadline, deadline)

    def _would_vote(self, message: Body) -> bool:
        last = self._SyncObj__raftLog[-1]
        return bool(
            self._admission.may_vote
            and not self.is_leader
            and not self.hears_leader()
            and (message["last_log_term"], message["last_log_index"]) >= (last[2], last[1])
        )

    def hears_leader(self) -> bool:
        # Three heartbeats are shorter than any election timeout. So the first to ask is not refused
        # by a member that heard the leader a moment later (both would then stand at once).
        return bool(self._clock() - self._leader_heard_at < 3 * self.conf.appendEntriesPeriod)

    def pause_s(self) -> float:
        """How long to sleep if no message arrives: until a leader's next heartbeat is due, or until
        a follower considers its leader silent. Without a leader, it is the library's tick
        period."""
        if self.is_leader:
            due = self._SyncObj__newAppendEntriesTime
        elif self.hears_leader():
            due = self._leader_heard_at + 3 * self.conf.appendEntriesPeriod
        else:
            return float(self.conf.autoTickPeriod)
        return max(0.0, due - self._clock())

    def _on_pre_vote_answer(self, node: Node, message: Body) -> None:
        if self.is_leader or self.hears_leader() or message["round"] != self._prevote.round:
            return
        if message["term"] > self.term and self._admission.may_vote:
            self._step_down(message["term"], hurries=True)  # so that our next term is a new one
        if message["granted"]:
            self._prevote.granted(node.id, message["round"])

    def _on_request_vote(self, node: Node, message: Body) -> None:
        if self._admission.may_vote:
            super()._SyncObj__onMessageReceived(node, message)

    def _on_response_vote(self, node: Node, message: Body) -> None:
        """Count each vote once."""
        term, voters = self._voted_for_us
        if term != self.term:
            voters = set()
        if message["term"] == self.term and node.id not in voters:
            self._voted_for_us = (self.term, voters | {node.id})
            super()._SyncObj__onMessageReceived(node, message)


# --- Following ------------------------------------------------------------------------------------
# Following: the log is truncated only on a conflict, and acknowledged only once it is on disk.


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


# --- Leading --------------------------------------------------------------------------------------
# Leading: which acknowledgements count, and the fate of commands on their way to a leader.


class Leading(Internals):
    """The handlers of acknowledgements, forwarded commands, and new or lost links."""

    def _on_next_node_idx(self, node: Node, message: Body) -> None:
        """An answer to append_entries. Only answers of this term count (H1). A reset never moves
        forward, nor below the entries that the member has acknowledged (H5)."""
        if message["term"] > self.term:
            if self._admission.may_vote:
                self._step_down(message["term"])
            return
        match, upcoming = self._SyncObj__raftMatchIndex, self._SyncObj__raftNextIndex
        if message["term"] != self.term or not self.is_leader or node not in match:
            return
        index = message["next_node_idx"] - 1
        if message["success"] and index <= self._SyncObj__raftLog[-1][1]:
            match[node] = max(match[node], index)
            upcoming[node] = max(upcoming[node], index + 1)
        elif message["reset"]:
            upcoming[node] = max(min(upcoming[node], index + 1), match[node] + 1, 2)
            self._SyncObj__newAppendEntriesTime = 0.0  # try again at the next tick
        self._SyncObj__lastResponseTime[node] = self._clock()

    def _SyncObj__onNodeConnected(self, node: Node) -> None:
        """The peer may have lost its disk since the last link: forget its acknowledgements."""
        super()._SyncObj__onNodeConnected(node)
        self._confirmed_at = float("-inf")  # acknowledgements on the old link may be lost
        if self.is_leader:
            self._SyncObj__raftMatchIndex[node] = 0
            self._SyncObj__raftNextIndex[node] = self._SyncObj__raftLog[-1][1] + 1

    def _SyncObj__onNodeDisconnected(self, node: Node) -> None:
        """Commands on their way to the leader may be lost: tell the callers that wait for them
        (H7)."""
        super()._SyncObj__onNodeDisconnected(node)
        self._snapshots.cancelTransmisstion(node)
        if node == self._SyncObj__raftLeader:
            self._SyncObj__onLeaderChanged()

    def _SyncObj__onLeaderChanged(self) -> None:
        waiting, self._SyncObj__commandsWaitingReply = self._SyncObj__commandsWaitingReply, {}
        for _, callback in sorted(waiting.items()):
            call_back(callback, None, FAIL_REASON.LEADER_CHANGED)

    def _on_apply_command(self, node: Node, message: Body) -> None:
        """Only calls of ``append`` get into the log, whatever a member sends."""
        if is_append(message["command"]):
            super()._SyncObj__onMessageReceived(node, message)

    def _on_apply_command_response(self, node: Node, message: Body) -> None:
        super()._SyncObj__onMessageReceived(node, message)


# --- Consensus ------------------------------------------------------------------------------------

log = logging.getLogger(__name__)

FIRST_ENTRY: Entry = (NO_OP, 1, 0)  # the library starts every log with it
MAX_PASSED = 256  # versions in one tick; a death takes one for each report, by half of all members
FORGOTTEN = "(forgotten)"  # stands for a vote that this member may have given and forgotten


class HardenedSyncObj(Elections, Leading, Following[S]):
    """One member of the consensus. Not thread-safe: its one thread ticks it and feeds its links."""

    def __init__(
        self,
        node_id: str,
        peers: frozenset[str],
        conf: SyncObjConf,
        links: Links,
        journal: Journal,
        snapshots: SnapshotStore,
        admission: VoterAdmission,
        admit: Callable[[], None],
        machine: Machine[S],
        clock: Callable[[], float],
        first_request_id: int,
    ) -> None:
        if conf.dynamicMembershipChange or conf.autoTick:
            raise ValueError("voters are fixed (H4) and the Raft worker's own thread ticks (H18)")
        self._links, self._snapshots, self._machine = links, snapshots, machine
        self._admission, self._admit, self._clock = admission, admit, clock
        self._leader_heard_at = float("-inf")
        self._voted_for_us: tuple[int, set[str]] = (0, set())
        self._prevote = PreVote(len(peers) + 1, conf.raftMinTimeout / 4, conf.raftMinTimeout)
        self.failed_frames = 0
        self.digests = Digests(len(peers) + 1)
        self.barriers: list[bytes] = []  # tokens applied since the owner last looked
        self.state: S = machine.initial
        self.passed: deque[S] = deque(maxlen=MAX_PASSED)  # states since the owner last looked
        others = [Node(peer) for peer in sorted(peers)]
        super().__init__(Node(node_id), others, conf, transport=links)
        self._take_over(journal, first_request_id)
        links.status = self._status
        links.on_hello = self._on_hello
        links.on_new_session = admission.forget_answers
        links.on_successor = admission.heard_of_successor
        if not peers:
            self._SyncObj__raftElectionDeadline = 0.0

    def _take_over(self, journal: Journal, first_request_id: int) -> None:
        """Replace components created by the library's constructor with our own."""
        close_pipe(vars(self).get("_SyncObj__pipeNotifier"))
        self._SyncObj__pipeNotifier = NullNotifier()
        self._SyncObj__commandsLocalCounter = first_request_id  # H6
        self._SyncObj__serializer = self._snapshots
        self._SyncObj__needLoadDumpFile = False
        self._SyncObj__raftLog = journal
        if len(journal) == 0:
            journal.add(*FIRST_ENTRY)
            journal.sync()
        self._SyncObj__raftCurrentTerm = max(journal.getCurrentTerm(), journal[-1][2])
        self._SyncObj__votedForNodeId = journal.getVotedForNodeId()
        self._SyncObj__raftCommitIndex = journal.getRaftCommitIndex()
        self._load_snapshot()

    @replicated  # type: ignore[untyped-decorator]
    def append(self, frame: bytes) -> None:
        """The only replicated method: a kind, then a machine's command or a barrier's token."""
        if frame[:1] == BARRIER:
            self.barriers.append(frame[1:])
        else:
            before, self.state = self.state, self._machine.apply(self.state, frame[1:])
            if self._machine.version(self.state) != self._machine.version(before):
                self.passed.append(before)

    @property
    def leader_id(self) -> str | None:
        leader = self._SyncObj__raftLeader
        return None if leader is None else str(leader.id)

    def has_quorum(self, now: float) -> bool:
        """Whether leader and majority have heard from each other within the fallback time (H14)."""
        if self.leader_id is None:
            return False
        since = now - self.conf.leaderFallbackTimeout
        if not self.is_leader:
            return bool(self._leader_heard_at > since)
        heard = sum(at > since for at in self._SyncObj__lastResponseTime.values())
        return bool(2 * (1 + heard) > len(self.otherNodes) + 1)

    def is_urgent(self) -> bool:
        """Whether the next tick has work to do even if no message arrives."""
        return not self._SyncObj__raftLog.is_synced()

    def doTick(self, timeToWait: float = 0.0) -> None:
        """One round of the library; JournalError if this member's log can no longer be trusted."""
        self._proceed_admission()
        self._SyncObj__raftLog.sync()  # before a leader counts its own log towards a commit
        super().doTick(timeToWait)

    def _proceed_admission(self) -> None:
        while step := self._admission.decide(self.commit_index, self._clock()):
            if isinstance(step, Adopt):
                term = max(step.term, self.term)
                self._SyncObj__setCurrentTerm(term, FORGOTTEN if term else None)
            else:
                self._admit()

    def _on_hello(self, peer: str, hello: PeerHello) -> None:
        self._admission.heard(peer, hello.term, hello.last_index)
        self.digests.told(peer, hello.applied, hello.digest)

    def _status(self) -> OwnStatus:
        return OwnStatus(
            self.term,
            self._SyncObj__raftLog[-1][1],
            self.raftLastApplied,
            self._machine.digest(self.state),
            self._machine.founded(self.state),
        )

    def _SyncObj__onMessageReceived(self, node: Node, message: Body) -> None:
        handler = _HANDLERS.get(message["type"])
        if handler is not None:
            handler(self, node, message)

    def _SyncObj__applyLogEntries(self) -> bool:
        """Every member skips an entry that raises. A callback that raises does not affect the
        others (H13)."""
        applied = self.raftLastApplied
        count = max(0, self.commit_index - applied)
        pending = self._SyncObj__getEntries(applied + 1, count)
        for command, index, term in pending:
            result = self._apply(command, index)
            self._SyncObj__raftLastApplied = index
            self.digests.applied(index, self._machine.digest(self.state))
            for asked_term, callback in self._SyncObj__commandsWaitingCommit.pop(index, ()):
                if asked_term == term:
                    call_back(callback, result, FAIL_REASON.SUCCESS)
                else:
                    call_back(callback, None, FAIL_REASON.DISCARDED)
        return bool(pending) and not self.conf.appendEntriesUseBatch

    def _apply(self, command: bytes, index: int) -> Any:
        if command[:1] != REGULAR:  # no-ops; there are no membership or version changes (H4)
            return None
        try:
            return self._SyncObj__doApplyCommand(command)
        except Exception:  # raising here would wedge every member for ever
            self.failed_frames += 1
            log.critical("entry %d failed, on every member alike", index, exc_info=True)
            return None

    def addNodeToCluster(self, node: Node, callback: Any = None) -> None:
        """H4: refused; voters are fixed."""
        call_back(callback, None, FAIL_REASON.REQUEST_DENIED)

    def removeNodeFromCluster(self, node: Node, callback: Any = None) -> None:
        """H4: refused; voters are fixed."""
        call_back(callback, None, FAIL_REASON.REQUEST_DENIED)


_HANDLERS: dict[str, Callable[[HardenedSyncObj[Any], Node, Body], None]] = {
    "request_vote": HardenedSyncObj._on_request_vote,
    "response_vote": HardenedSyncObj._on_response_vote,
    "pre_vote": HardenedSyncObj._on_pre_vote,
    "pre_vote_answer": HardenedSyncObj._on_pre_vote_answer,
    "append_entries": HardenedSyncObj._on_append_entries,
    "next_node_idx": HardenedSyncObj._on_next_node_idx,
    "apply_command": HardenedSyncObj._on_apply_command,
    "apply_command_response": HardenedSyncObj._on_apply_command_response,
}


# --- Prevote --------------------------------------------------------------------------------------
# Pre-votes: before a member raises its term, it asks whether others would vote for it.
#
# So a member that is isolated, or that only the leader cannot reach, uses up no terms and deposes
# no leader (Ongaro's thesis, 9.6).


@dataclass(slots=True)
class PreVote:
    """One member's pre-vote rounds. Pure: times and answers in, decisions out."""

    voters: int  # all of them, including this member
    retry_s: float
    valid_s: float
    round: int = 0
    _asked_at: float = float("-inf")
    _granted: set[str] = field(default_factory=set)

    def has_won(self, now: float) -> bool:
        """Whether a majority would vote for this member now. If so, the answers are used up."""
        won = 2 * (1 + len(self._granted)) > self.voters
        if won and (self.voters == 1 or now - self._asked_at <= self.valid_s):
            self._granted.clear()
            return True
        return False

    def begins_round(self, now: float) -> bool:
        """Begin a new round if it is time to ask again; returns whether it did."""
        if now - self._asked_at < self.retry_s:
            return False
        self.round += 1
        self._asked_at = now
        self._granted.clear()
        return True

    def granted(self, peer: str, asked_round: int) -> None:
        """Count a granted pre-vote, unless it answers an earlier round."""
        if asked_round == self.round:
            self._granted.add(peer)


# --- State digests --------------------------------------------------------------------------------
# Belt and braces: members compare digests of their states at the same log index.
#
# A mismatch means that a member has applied different entries from the rest, which the protocol
# rules out. If it happens anyway, it is logged and counted, and a member that differs from a
# majority discards its state.

REMEMBERED = 1024  # log indices whose digest is kept, to compare with slower members


class DigestError(JournalError):
    """This member's state differs from that of a majority."""


class Digests:
    """One member's digests, and those that its peers have reported."""

    def __init__(self, voters: int) -> None:
        self._voters = voters
        self._ours: OrderedDict[int, str] = OrderedDict()
        self._theirs: dict[str, tuple[int, str]] = {}
        self._differing: set[str] = set()
        self.mismatches = 0

    def applied(self, index: int, digest: str) -> None:
        """Record our digest after entry ``index``. DigestError if a majority disagrees."""
        self._ours[index] = digest
        if len(self._ours) > REMEMBERED:
            self._ours.popitem(last=False)
        for peer, (told, _) in list(self._theirs.items()):
            if told == index:
                self._compare(peer)

    def told(self, peer: str, index: int, digest: str) -> None:
        """Record a peer's digest after entry ``index``. DigestError if a majority disagrees."""
        if self._theirs.get(peer) != (index, digest):
            self._theirs[peer] = (index, digest)
            self._compare(peer)

    def _compare(self, peer: str) -> None:
        index, digest = self._theirs[peer]
        ours = self._ours.get(index)
        if ours is None:
            return
        if ours == digest:
            self._differing.discard(peer)
            return
        self.mismatches += 1
        self._differing.add(peer)
        log.critical("after entry %d: digest %s here, %s at %s", index, ours, digest, peer)
        if 2 * len(self._differing) > self._voters:
            raise DigestError(
                f"the state after entry {index} differs from that of {sorted(self._differing)}: "
                "it is dropped, and this member rejoins without a vote until it has caught up"
            )
