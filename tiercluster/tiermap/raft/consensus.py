"""One member's Raft algorithm: the library pysyncobj 0.3.17, with its known bugs worked around.

The library keeps the terms, counts the votes, sends the log and advances a leader's commit index.
`HardenedSyncObj` overrides the private methods around that core, and handles every message first:

    message                          handled by     what we add
    pre_vote, and its answer         us             the library has no pre-vote
    request_vote                     the library    only an admitted member votes
    response_vote                    the library    a vote counts once
    append_entries                   us             H2, H3, H5, H8, H10
    next_node_idx, its answer        us             H1, H5
    apply_command, and its answer    the library    H4, H6, H7

H1 to H18 are the hazards of docs/design/pysyncobj.md. Those that are closed here are
told above their lines, and tests/simulation/raft plays them step by step.
"""

from __future__ import annotations

import logging
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, Generic, Protocol, TypeVar

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated
from pysyncobj.node import Node

from .admission import Adopt, VoterAdmission
from .files import REJOIN, DamagedError, JournalError
from .journal import Entry, Journal
from .links import Links, OwnStatus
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

log = logging.getLogger(__name__)

S = TypeVar("S")
Callback = Callable[..., None]

FIRST_ENTRY: Entry = (NO_OP, 1, 0)  # the library starts every log with it
MAX_PASSED = 256  # versions in one tick; a death takes one for each report, by half of all members
MAX_DIGESTS = 1024  # log indices whose digest is kept, to compare with slower members
FORGOTTEN = "(forgotten)"  # stands for a vote that this member may have given and forgotten


class DivergedError(DamagedError):
    """An entry that is committed here is not the one that the cluster committed."""


class DigestError(JournalError):
    """This member's state differs from that of a majority."""


@dataclass(frozen=True, slots=True)
class Application(Generic[S]):
    """The replicated state machine, as pure functions of immutable states.

    The state is the tier map, or a list of strings in tests.

    Attributes:
        initial: The state before the first command.
        apply: Returns the state after a command. Is deterministic and does not raise.
        encode: Serializes a state for a snapshot.
        decode: Reverses ``encode``; raises ValueError for invalid bytes.
        digest: Returns a hash by which members compare their states.
        version: Returns the state's version, which never falls.
        voters_since: Returns the version that set the current voters; 0 for the configured voters.
        founded: Returns the id that distinguishes the cluster from others of the same name; empty
            until the cluster has been founded.
    """

    initial: S
    apply: Callable[[S, bytes], S]
    encode: Callable[[S], bytes]
    decode: Callable[[bytes], S]
    digest: Callable[[S], str]
    version: Callable[[S], int]
    voters_since: Callable[[S], int] = lambda state: 0
    founded: Callable[[S], str] = lambda state: ""

    def until_succeeded(self, since: int) -> Application[S]:
        """Return a state machine that ignores all commands after the next change of voters.

        The next log then starts from exactly the state of that change.

        Args:
            since: The version that set the voters of this log.
        """

        def apply(state: S, frame: bytes) -> S:
            # The old voters may commit more entries before they learn that their log has ended:
            #   1. They commit a change of the voters, and then another command.
            #   2. A has applied only the change, and begins the next log with that state.
            #   3. B has applied the command too, and its proposer takes it for done.
            #   4. The next log lacks the command, and gives its version to another one.
            return self.apply(state, frame) if self.voters_since(state) == since else state

        return replace(self, apply=apply)


class Poller(Protocol):
    """The object on which pysyncobj blocks for incoming messages at the end of a tick."""

    def poll(self, timeout_s: float) -> None: ...


class HardenedSyncObj(SyncObj, Generic[S]):  # type: ignore[misc]
    """A Raft member: pysyncobj's `SyncObj` with its known bugs fixed. It is not thread-safe.

    Names that begin with ``_SyncObj__`` are the library's private ones.
    """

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
        application: Application[S],
        clock: Callable[[], float],
        first_request_id: int,
    ) -> None:
        if conf.dynamicMembershipChange or conf.autoTick:
            raise ValueError("voters are fixed (H4) and the worker's own thread ticks (H18)")
        self._links = links
        self._journal = journal
        self._snapshots = snapshots
        self._admission = admission
        self._admit = admit
        self._application = application
        self._clock = clock
        self._prevote = PreVote(len(peers) + 1, conf.raftMinTimeout / 4, conf.raftMinTimeout)
        self._votes_for_us: tuple[int, set[str]] = (0, set())  # a term, and the voters in it
        self._leader_heard_at = float("-inf")
        self._acknowledged = ("", 0, 0)  # leader, term and index of the last answered heartbeat
        self._acknowledged_at = 0.0
        self.state: S = application.initial
        self.passed: deque[S] = deque(maxlen=MAX_PASSED)  # states before it; the owner takes them
        self.barriers: list[bytes] = []  # the keys of applied barriers; likewise
        self.failed_frames = 0
        self.digests = Digests(len(peers) + 1)
        others = [Node(peer) for peer in sorted(peers)]
        super().__init__(Node(node_id), others, conf, transport=links)
        self._replace_components(first_request_id)
        self._load_snapshot()
        links.status = self._status
        links.on_hello = self._on_hello
        links.on_new_session = admission.forget_answers
        links.on_successor = admission.on_successor
        if not peers:
            self._SyncObj__raftElectionDeadline = 0.0

    def _replace_components(self, first_request_id: int) -> None:
        """Replace pysyncobj's log, snapshot store and wake-up pipe with our own.

        The term, the vote and the commit index are restored from our log. Commands forwarded to the
        leader are numbered from ``first_request_id``, so that no id repeats after a restart.
        """
        close_pipe(vars(self).get("_SyncObj__pipeNotifier"))
        self._SyncObj__pipeNotifier = NullNotifier()
        # H6. The library counts request ids from zero in every process:
        #   1. A follower forwards a command to the leader as request 1, and restarts.
        #   2. It forwards another command, again as request 1. That one is lost.
        #   3. The leader's answer to the first arrives, and the second is reported as committed.
        # Our ids start from the session, which only grows.
        self._SyncObj__commandsLocalCounter = first_request_id
        self._SyncObj__serializer = self._snapshots
        self._SyncObj__needLoadDumpFile = False
        journal = self._SyncObj__raftLog = self._journal
        if len(journal) == 0:
            journal.add(*FIRST_ENTRY)
            journal.sync()
        self._SyncObj__raftCurrentTerm = max(journal.getCurrentTerm(), journal.last_term)
        self._SyncObj__votedForNodeId = journal.getVotedForNodeId()
        self._SyncObj__raftCommitIndex = journal.getRaftCommitIndex()

    def use_poller(self, poller: Poller) -> None:
        self._poller = poller

    # --- what the owner reads ---------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        return self._SyncObj__raftState == LEADER

    @property
    def leader_id(self) -> str | None:
        leader = self._SyncObj__raftLeader
        return None if leader is None else str(leader.id)

    @property
    def term(self) -> int:
        return self._SyncObj__raftCurrentTerm

    @property
    def commit_index(self) -> int:
        return self._SyncObj__raftCommitIndex

    def hears_leader(self) -> bool:
        # Three heartbeats are shorter than any election timeout. So the first to ask is not refused
        # by a member that heard the leader a moment later (both would then stand at once).
        return bool(self._clock() - self._leader_heard_at < 3 * self.conf.appendEntriesPeriod)

    def has_quorum(self, now: float) -> bool:
        """Return whether a Raft leader has recently been in contact with a majority.

        A leader counts the peers that have answered within ``leaderFallbackTimeout``, and a
        follower checks that it has heard the leader in that time. Being the leader proves nothing:
        a partitioned leader keeps its role until it steps down (hazard H14).
        """
        if self.leader_id is None:
            return False
        since = now - self.conf.leaderFallbackTimeout
        if not self.is_leader:
            return bool(self._leader_heard_at > since)
        heard = sum(at > since for at in self._SyncObj__lastResponseTime.values())
        return bool(2 * (1 + heard) > len(self.otherNodes) + 1)

    def pause_s(self) -> float:
        """Return how many seconds to sleep if no message arrives.

        The result is 0 while entries wait for their sync. Otherwise a leader sleeps until its next
        heartbeat, a follower until it considers the leader silent, and a member without a leader
        for the library's tick period.
        """
        if not self._journal.is_synced():
            return 0.0
        if self.is_leader:
            due = self._SyncObj__newAppendEntriesTime
        elif self.hears_leader():
            due = self._leader_heard_at + 3 * self.conf.appendEntriesPeriod
        else:
            return float(self.conf.autoTickPeriod)
        return max(0.0, due - self._clock())

    # --- ticks, messages and links ----------------------------------------------------------------

    def doTick(self, timeToWait: float = 0.0) -> None:
        """Run one round of pysyncobj's event loop.

        Raises:
            JournalError: This member's log can no longer be trusted.
        """
        self._advance_admission()
        # H10. A leader sends an entry before its own sync, so that two disks work at the same time.
        # But the library counts the leader's copy from the moment it is appended:
        #   1. A, the leader of three, appends an entry and sends it to B, which acknowledges it.
        #   2. A counts two copies, and commits the entry.
        #   3. A loses power, and its copy with it. A and C elect a leader that lacks the entry.
        # The library counts only inside a tick, before it appends, so we sync before each.
        self._journal.sync()
        super().doTick(timeToWait)

    def _advance_admission(self) -> None:
        while step := self._admission.decide(self.commit_index, self._clock()):
            if isinstance(step, Adopt):
                term = max(step.term, self.term)
                self._SyncObj__setCurrentTerm(term, FORGOTTEN if term else None)
            else:
                self._admit()

    def _SyncObj__onMessageReceived(self, node: Node, message: Body) -> None:
        to_library = super()._SyncObj__onMessageReceived
        match message["type"]:
            case "pre_vote":
                self._on_pre_vote(node, message)
            case "pre_vote_answer":
                self._on_pre_vote_answer(node, message)
            case "request_vote" if self._admission.may_vote:
                to_library(node, message)
            case "response_vote" if self._record_vote(node, message["term"]):
                to_library(node, message)
            case "append_entries" if self._admission.may_follow:
                self._on_append_entries(node, message)
            case "next_node_idx":
                self._on_next_node_idx(node, message)
            case "apply_command" if is_append(message["command"]):  # no change of members (H4)
                to_library(node, message)
            case "apply_command_response":
                to_library(node, message)

    def _SyncObj__onNodeConnected(self, node: Node) -> None:
        super()._SyncObj__onNodeConnected(node)
        self._acknowledged_at = float("-inf")  # acknowledgements on the old link may be lost
        if self.is_leader:
            # H9. The peer may have lost its disk since its last link:
            #   1. A, the leader of five, appends an entry. B acknowledges it.
            #   2. B's disk is replaced, and B starts again, empty.
            #   3. C acknowledges the entry. A counts three copies and commits, but two exist.
            # So a new link starts from nothing. A peer acknowledges again what it still has.
            self._SyncObj__raftMatchIndex[node] = 0
            self._SyncObj__raftNextIndex[node] = self._journal.last_index + 1

    def _SyncObj__onNodeDisconnected(self, node: Node) -> None:
        super()._SyncObj__onNodeDisconnected(node)
        self._snapshots.cancelTransmisstion(node)
        # H7. The library fails a forwarded command only when the leader changes:
        #   1. A follower forwards a command, and the connection breaks before it arrives.
        #   2. The connection comes back, and the leader is still the same.
        #   3. No answer ever comes, and the caller waits for good.
        if node == self._SyncObj__raftLeader:
            self._SyncObj__onLeaderChanged()

    def _SyncObj__onLeaderChanged(self) -> None:
        """Fail the commands that are on their way to the leader."""
        waiting, self._SyncObj__commandsWaitingReply = self._SyncObj__commandsWaitingReply, {}
        for _, callback in sorted(waiting.items()):
            call_back(callback, None, FAIL_REASON.LEADER_CHANGED)

    def _on_hello(self, peer: str, hello: PeerHello) -> None:
        self._admission.on_answer(peer, hello.term, hello.last_index)
        self.digests.record_peer(peer, hello.applied, hello.digest)

    def _status(self) -> OwnStatus:
        return OwnStatus(
            self.term,
            self._journal.last_index,
            self.raftLastApplied,
            self._application.digest(self.state),
            self._application.founded(self.state),
        )

    # H4. The library changes its members when such an entry is appended, and takes a second change
    # before the first is committed. A leader of three that is cut off can so remove both others,
    # and commit alone, while those two elect a leader of their own. Here the voters of a log are
    # fixed, and other voters begin another log (groups.py).

    def addNodeToCluster(self, node: Node, callback: Any = None) -> None:
        call_back(callback, None, FAIL_REASON.REQUEST_DENIED)

    def removeNodeFromCluster(self, node: Node, callback: Any = None) -> None:
        call_back(callback, None, FAIL_REASON.REQUEST_DENIED)

    # --- elections --------------------------------------------------------------------------------

    def _SyncObj__connectedToAnyone(self) -> bool:
        """Whether to stand for election now. The library asks once the timeout has passed."""
        if not self._admission.may_lead(self._journal.last_index):
            return False
        now = self._clock()
        # The library would stand at once:
        #   1. A member is cut off. At each timeout it raises its term, and gets no votes.
        #   2. It comes back with a term far above that of the healthy leader.
        #   3. The leader sees that term and steps down. Nothing is decided until the next election.
        # So a member first asks whether the others would vote for it, which changes no term. Those
        # that hear a leader say no (Ongaro's thesis, 9.6).
        if self._prevote.has_won(now):
            return True
        if self._prevote.begins_round(now):
            for node in self.otherNodes:
                self._links.send(
                    node,
                    {
                        "type": "pre_vote",
                        "round": self._prevote.round,
                        "last_log_index": self._journal.last_index,
                        "last_log_term": self._journal.last_term,
                    },
                )
        return False

    def _on_pre_vote(self, node: Node, message: Body) -> None:
        granted = self._would_vote(message)
        if granted:
            self._give_way()
        self._links.send(
            node,
            {
                "type": "pre_vote_answer",
                "round": message["round"],
                "term": self.term,
                "granted": granted,
            },
        )

    def _would_vote(self, message: Body) -> bool:
        own_log = (self._journal.last_term, self._journal.last_index)
        return bool(
            self._admission.may_vote
            and not self.is_leader
            and not self.hears_leader()
            and (message["last_log_term"], message["last_log_index"]) >= own_log
        )

    def _give_way(self) -> None:
        """Postpone our own candidacy in favour of another member's.

        Two simultaneous candidates split the votes and lose an election timeout. The delay is
        random, so that two members that asked each other do not collide again.
        """
        spread = self._SyncObj__generateRaftTimeout() - self.conf.raftMinTimeout
        deadline = self._clock() + (spread + self.conf.appendEntriesPeriod) / 4
        self._SyncObj__raftElectionDeadline = max(self._SyncObj__raftElectionDeadline, deadline)

    def _on_pre_vote_answer(self, node: Node, message: Body) -> None:
        if self.is_leader or self.hears_leader() or message["round"] != self._prevote.round:
            return
        if message["term"] > self.term and self._admission.may_vote:
            self._step_down(message["term"])  # so that our next term is a new one
        if message["granted"]:
            self._prevote.granted(node.id, message["round"])

    def _record_vote(self, voter: Node, term: int) -> bool:
        """Record a vote for us, and return whether it is for our term and not a duplicate.

        The library counts messages, not voters, so duplicates must be filtered out here.
        """
        if self._votes_for_us[0] != self.term:
            self._votes_for_us = (self.term, set())
        voters = self._votes_for_us[1]
        if term != self.term or voter.id in voters:
            return False
        voters.add(voter.id)
        return True

    def _step_down(self, term: int) -> None:
        """Become a follower in ``term``, without a known leader."""
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None
        self._SyncObj__onLeaderChanged()

    def _postpone_election(self) -> None:
        timeout = self._SyncObj__generateRaftTimeout()
        self._SyncObj__raftElectionDeadline = self._clock() + timeout

    # --- leading ----------------------------------------------------------------------------------

    def _on_next_node_idx(self, node: Node, message: Body) -> None:
        """Handle a follower's answer to append_entries.

        The answer is an acknowledgement, or a reset, which asks the leader to go back in the log.
        """
        if message["term"] > self.term:
            if self._admission.may_vote:
                self._step_down(message["term"])
                self._postpone_election()
            return
        match = self._SyncObj__raftMatchIndex
        upcoming = self._SyncObj__raftNextIndex
        # H1. The library's acknowledgements carry no term. With five members:
        #   1. A leads. Some entries reach only B, whose acknowledgements are delayed.
        #   2. C is elected, and replaces those entries in A's log.
        #   3. A is elected again. It appends new entries at the same indices, which reach only D.
        #   4. B's old acknowledgements arrive. A counts A, D and B, and commits the new entries.
        #   5. A and D die. B, C and E go on without entries that were committed.
        if message["term"] != self.term or not self.is_leader or node not in match:
            return
        index = message["next_node_idx"] - 1
        if message["success"] and index <= self._journal.last_index:
            match[node] = max(match[node], index)
            upcoming[node] = max(upcoming[node], index + 1)
        elif message["reset"]:
            # H5. The library obeys the last reset that arrives:
            #   1. A follower has a divergent tail, and lacks several batches. All are sent at once.
            #   2. The first batch conflicts with its tail, so it asks to go back.
            #   3. The others begin beyond its log, so it asks to go on from the end of that log.
            #   4. That undoes step 2. The same batches are sent and refused for ever.
            # So a reset never moves forward, nor below what the follower has acknowledged.
            upcoming[node] = max(min(upcoming[node], index + 1), match[node] + 1, 2)
            self._SyncObj__newAppendEntriesTime = 0.0  # try again at the next tick
        self._SyncObj__lastResponseTime[node] = self._clock()

    # --- following --------------------------------------------------------------------------------

    def _on_append_entries(self, leader: Node, message: Body) -> None:
        if message["term"] < self.term:
            self._answer_leader(leader, 1)  # our term tells it that it was deposed
            return
        self._follow(leader, message)
        if "prevLogIdx" in message:
            self._on_entries(leader, message)
        elif message["serialized"] is not None:
            snapshot = self._snapshots.add_chunk(leader, tuple(message["serialized"]))
            if snapshot is not None:
                self._on_snapshot(leader, snapshot)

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

    def _on_entries(self, leader: Node, message: Body) -> None:
        """Raft's AppendEntries. Without entries it is a heartbeat."""
        journal = self._journal
        prev = message["prevLogIdx"]
        entries = message["entries"]
        if prev is None or prev > journal.last_index:
            self._answer_leader(leader, journal.last_index + 1, reset=True)
            return
        if entries and entries[0][1] != prev + 1:
            return
        if prev < journal.first_index:
            # Trimmed entries were committed, so they are the same in every leader's log.
            entries = entries[journal.first_index - prev :]
            prev = min(journal.first_index, prev + len(message["entries"]))
        elif journal.term_at(prev) != message["prevLogTerm"]:
            self._refuse_if_committed(prev)
            self._answer_leader(leader, self._start_of_term(prev), reset=True)
            return
        self._merge(entries)
        verified = prev + len(entries)
        # H2. The library takes the leader's commit index from any message, up to the end of its own
        # log, whether that log was compared or not:
        #   1. A leads, is cut off, and appends entries that nobody else gets.
        #   2. B is elected, commits other entries at those indices, and trims its log.
        #   3. A is back. B begins to send a snapshot, whose first chunk carries B's commit index.
        #   4. A commits and applies its own entries, which the cluster never had.
        # So the commit index moves only as far as this very message has verified the log. For a
        # snapshot that is its own index, once it is whole and on the disk.
        self._advance_commit(min(message["commit_index"], verified))
        if entries or self._should_answer_heartbeat((leader.id, self.term, verified)):
            self._answer_leader(leader, verified + 1, success=True)

    def _merge(self, entries: list[Entry]) -> None:
        """Add the leader's entries to our Raft log, and sync the log to disk.

        Entries that we already have are skipped. If one of ours has the same index but another
        term, the log is first truncated from there.
        """
        journal = self._journal
        # H3. The library cuts off all that follows prevLogIdx, and then appends the batch:
        #   1. B has asked more than once to go back. A sends the batches, and B stores them all.
        #   2. One of the old resets reaches A only now, so A sends the batches again.
        #   3. B's acknowledgements arrive, and A commits all the entries.
        #   4. The first repeated batch arrives, and B cuts off all later entries.
        #   5. A dies. B and C go on without entries that were committed.
        # So we skip the entries that we have, and cut only from one whose term differs.
        known = 0
        for _, index, term in entries:
            if index > journal.last_index or journal.term_at(index) != term:
                break
            known += 1
        new = entries[known:]
        if new and new[0][1] <= journal.last_index:
            self._refuse_if_committed(new[0][1])
            journal.deleteEntriesFrom(new[0][1] - journal.first_index)
        journal.extend(new)
        journal.sync()  # before they are acknowledged (H10)

    def _start_of_term(self, index: int) -> int:
        """Return the index of the first uncommitted entry in the same term as entry ``index``.

        A leader that goes back there skips a whole conflicting term at once (H5).
        """
        term = self._journal.term_at(index)
        while index - 1 > self.commit_index and self._journal.term_at(index - 1) == term:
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
            self._journal.setRaftCommitIndex(index)

    def _should_answer_heartbeat(self, acknowledged: tuple[str, int, int]) -> bool:
        """Decide whether to acknowledge a heartbeat, and if so, record the acknowledgement.

        An acknowledgement that the leader already has is repeated only occasionally, to show that
        this member is alive.
        """
        now = self._clock()
        again_at = self._acknowledged_at + self.conf.leaderFallbackTimeout / 3
        if acknowledged == self._acknowledged and now < again_at:
            return False
        self._acknowledged = acknowledged
        self._acknowledged_at = now
        return True

    def _answer_leader(
        self, leader: Node, next_index: int, *, reset: bool = False, success: bool = False
    ) -> None:
        self._links.send(
            leader,
            {
                "type": "next_node_idx",
                "next_node_idx": next_index,
                "reset": reset,
                "success": success,
                "term": self.term,
            },
        )

    # --- applying ---------------------------------------------------------------------------------

    @replicated  # type: ignore[untyped-decorator]
    def append(self, frame: bytes) -> None:
        """Propose a frame to the log. This body runs on every member once the frame is committed.

        This is the only replicated method. A frame is one byte for its kind, followed by the
        application's command or a barrier's key.
        """
        if frame[:1] == BARRIER:
            self.barriers.append(frame[1:])
        else:
            before, self.state = self.state, self._application.apply(self.state, frame[1:])
            if self._application.version(self.state) != self._application.version(before):
                self.passed.append(before)

    def _SyncObj__applyLogEntries(self) -> bool:
        """Apply the committed entries. Returns whether a leader should send a heartbeat now."""
        applied = self.raftLastApplied
        count = max(0, self.commit_index - applied)
        pending = self._SyncObj__getEntries(applied + 1, count)
        # H13. The library counts an entry as applied only after its method and its callbacks have
        # returned. If the method raises, it is tried again at every tick, on every member, and no
        # later entry is ever applied. If a callback raises, the proposer alone applies the entry a
        # second time. Here neither can raise: see `_apply` and `call_back`.
        for command, index, term in pending:
            result = self._apply(command, index)
            self._SyncObj__raftLastApplied = index
            self.digests.record_own(index, self._application.digest(self.state))
            for proposed_in, callback in self._SyncObj__commandsWaitingCommit.pop(index, ()):
                if proposed_in == term:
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

    # --- snapshots --------------------------------------------------------------------------------

    def _SyncObj__tryLogCompaction(self) -> None:
        """Compact a long Raft log: write a durable snapshot, and only then trim it (hazard H8)."""
        journal = self._journal
        is_forced = self._SyncObj__forceLogCompaction
        if len(journal) <= self.conf.logCompactionMinEntries and not is_forced:
            return
        self._SyncObj__forceLogCompaction = False
        at = self.raftLastApplied - journal.first_index
        if at < 2:  # a trimmed log starts with two entries: nothing before them
            return
        journal.sync()
        state = self._application.encode(self.state)
        self._snapshots.write(Snapshot(state, journal[at], journal[at - 1]))
        journal.deleteEntriesTo(at - 1)

    def _on_snapshot(self, leader: Node, snapshot: Snapshot) -> None:
        """Install a snapshot from the leader if it is ahead of our commits, and acknowledge it.

        The commit index advances only to the snapshot's index, because later entries in our log may
        differ from the leader's (hazard H2).
        """
        if snapshot.index > self.commit_index:
            try:
                state = self._application.decode(snapshot.state)
            except ValueError:
                log.critical("the leader's snapshot at %d cannot be read here", snapshot.index)
                return
            self._snapshots.write(snapshot)
            self._restore(snapshot, state)
        self._answer_leader(leader, snapshot.index + 1, success=True)

    def _load_snapshot(self) -> None:
        """Restore the state from the snapshot on disk at startup.

        Raises:
            DamagedError: The snapshot is unreadable, or entries between it and the log are missing.
        """
        snapshot = self._snapshots.read()
        first = self._journal.first_index
        if first > (1 if snapshot is None else snapshot.previous[1]):
            raise DamagedError(
                f"the log starts at entry {first}, its snapshot is missing; {REJOIN}"
            )
        if snapshot is None:
            return
        try:
            state = self._application.decode(snapshot.state)
        except ValueError as error:
            raise DamagedError(f"{self._snapshots.path}: {error}; {REJOIN}") from error
        self._restore(snapshot, state)

    def _restore(self, snapshot: Snapshot, state: S) -> None:
        """Set state and log from a durable snapshot."""
        journal = self._journal
        at = snapshot.index - journal.first_index
        holds_it = at < len(journal) and journal[at][1:] == snapshot.last[1:]
        # H8. The library clears a log that does not begin where its snapshot ends:
        #   1. B and C acknowledge an entry. A commits it, and dies before they know that.
        #   2. B and C write snapshots, which end before the entry, and crash before the trim.
        #   3. They start again, clear their logs, and go on without the committed entry.
        # So later entries are kept whenever the log holds the snapshot's last one.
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


@dataclass(slots=True)
class PreVote:
    """Tracks Raft's pre-vote, in which a member asks if it would win before starting an election.

    Each attempt to ask the peers is a numbered round. This class does no I/O.
    """

    voters: int  # all of them, including this member
    retry_s: float
    valid_s: float
    round: int = 0
    _asked_at: float = float("-inf")
    _granted: set[str] = field(default_factory=set)

    def has_won(self, now: float) -> bool:
        """Return whether a majority has recently said that it would vote for this member.

        If so, those answers are cleared, so that they start only one election.
        """
        won = 2 * (1 + len(self._granted)) > self.voters
        if won and (self.voters == 1 or now - self._asked_at <= self.valid_s):
            self._granted.clear()
            return True
        return False

    def begins_round(self, now: float) -> bool:
        """Return whether it is time to ask the peers again if they would vote for this member.

        If so, the request number (``round``) is raised, and earlier answers are discarded.
        """
        if now - self._asked_at < self.retry_s:
            return False
        self.round += 1
        self._asked_at = now
        self._granted.clear()
        return True

    def granted(self, peer: str, asked_round: int) -> None:
        """Record that a peer would vote for this member, unless it answers an outdated request."""
        if asked_round == self.round:
            self._granted.add(peer)


class Digests:
    """Compares hashes of this member's state with its peers' hashes at the same Raft log index.

    A mismatch means that a member has applied different entries from the rest, which the protocol
    rules out. If it happens anyway, it is logged and counted, and a member that differs from a
    majority discards its state.
    """

    def __init__(self, voters: int) -> None:
        self._voters = voters
        self._ours: OrderedDict[int, str] = OrderedDict()
        self._theirs: dict[str, tuple[int, str]] = {}
        self._differing: set[str] = set()
        self.mismatches = 0

    def record_own(self, index: int, digest: str) -> None:
        """Record our state's hash after log entry ``index``, and compare it with the peers'.

        Raises DigestError if a majority of the voters has a different hash.
        """
        self._ours[index] = digest
        if len(self._ours) > MAX_DIGESTS:
            self._ours.popitem(last=False)
        for peer, (theirs_at, _) in list(self._theirs.items()):
            if theirs_at == index:
                self._compare(peer)

    def record_peer(self, peer: str, index: int, digest: str) -> None:
        """Record the hash of a peer's state after log entry ``index``, and compare it with ours.

        Raises DigestError if a majority of the voters differs from this member.
        """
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
