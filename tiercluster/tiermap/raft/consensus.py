"""One member's Raft algorithm: the library pysyncobj, with fixes for its bugs (named H1 to H18).

Names that begin with ``_SyncObj__`` are the library's private attributes and methods, which this
module reads and overrides.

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
from typing import Any, NamedTuple, Protocol

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated
from pysyncobj.node import Node

from .admission import Adopt, VoterAdmission
from .files import REJOIN, DamagedError, JournalError
from .journal import Entry, Journal, index_of, term_of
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

Callback = Callable[..., None]

FIRST_ENTRY: Entry = (NO_OP, 1, 0)  # the library starts every log with it
# The most versions in one tick. A death takes one for each report, by half of all members.
MAX_INTERMEDIATE_STATES = 256
MAX_DIGESTS = 1024  # log indices whose digest is kept, to compare with slower members
FORGOTTEN = "(forgotten)"  # stands for a vote that this member may have given and forgotten
SILENT_HEARTBEATS = 3  # a leader that has missed this many heartbeats counts as silent
_FIRST_SENT_INDEX = 2  # every log has the same first entry, so that one is never sent


class _HeartbeatAck(NamedTuple):
    """What a follower confirms when it answers a heartbeat."""

    leader: str
    term: int
    last_index: int


class _PeerDigest(NamedTuple):
    """The hash of a peer's state after it has applied the log up to an index."""

    log_index: int
    digest: str


class DivergedError(DamagedError):
    """An entry that is committed here is not the one that the cluster committed."""


class DigestError(JournalError):
    """This member's state differs from that of a majority."""


@dataclass(frozen=True, slots=True)
class Application[S]:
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
        cluster_id: Returns the id that distinguishes the cluster from others of the same name;
            empty until the cluster has been founded.
    """

    initial: S
    apply: Callable[[S, bytes], S]
    encode: Callable[[S], bytes]
    decode: Callable[[bytes], S]
    digest: Callable[[S], str]
    version: Callable[[S], int]
    voters_since: Callable[[S], int] = lambda state: 0
    cluster_id: Callable[[S], str] = lambda state: ""

    def until_voters_change(self, since: int) -> Application[S]:
        """Return a state machine that ignores all commands after the next change of the voters.

        Each set of voters has its own Raft log. The next log starts from the state just after the
        change, so any later command in this log would be missing from it.

        Args:
            since: The version in which this log's voters were chosen.
        """

        def apply_unless_voters_changed(state: S, frame: bytes) -> S:
            # The old voters may commit a few more commands before they learn that their log has
            # ended. If such a command took effect, its proposer would consider it done, and the
            # next log would give its version to another command.
            have_voters_changed = self.voters_since(state) != since
            if have_voters_changed:
                return state
            return self.apply(state, frame)

        return replace(self, apply=apply_unless_voters_changed)


class Poller(Protocol):
    """The object on which pysyncobj blocks for incoming messages at the end of a tick."""

    def poll(self, timeout_s: float) -> None: ...


class HardenedSyncObj[S](SyncObj):  # type: ignore[misc]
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
            raise ValueError(
                "dynamicMembershipChange and autoTick must be off: voters are fixed, and the "
                "Raft worker drives pysyncobj from its own thread"
            )

        self._links = links
        self._journal = journal
        self._snapshots = snapshots
        self._admission = admission
        self._admit = admit  # records on disk that this member may vote
        self._application = application
        self._clock = clock

        # The state of elections. Before it stands, a member asks if it would win (a pre-vote).
        voter_count = len(peers) + 1
        self._prevote = PreVote(
            voters=voter_count, retry_s=conf.raftMinTimeout / 4, valid_s=conf.raftMinTimeout
        )
        self._election_term = 0
        self._votes_received: set[str] = set()  # who has voted for us in that term
        self._leader_heard_at = float("-inf")
        self._last_heartbeat_ack: _HeartbeatAck | None = None
        self._last_heartbeat_ack_at = 0.0

        # The results of applying the log. The caller collects the earlier states and the barriers.
        self.state: S = application.initial
        self.earlier_states: deque[S] = deque(maxlen=MAX_INTERMEDIATE_STATES)
        self.applied_barriers: list[bytes] = []  # the keys of no-ops that someone is waiting for
        self.failed_frames = 0
        self.digests = Digests(voter_count)

        self._start_library(node_id, peers, conf, first_request_id)

    def _start_library(
        self, node_id: str, peers: frozenset[str], conf: SyncObjConf, first_request_id: int
    ) -> None:
        """Initialize pysyncobj with our log and snapshot, and connect it to our transport."""
        other_nodes = [Node(peer) for peer in sorted(peers)]
        super().__init__(Node(node_id), other_nodes, conf, transport=self._links)
        self._replace_components(first_request_id)
        self._load_snapshot()

        self._links.status = self._status
        self._links.on_hello = self._on_hello
        self._links.on_new_session = self._admission.forget_answers
        self._links.on_newer_voters = self._admission.on_newer_voters

        if not peers:
            self._SyncObj__raftElectionDeadline = 0.0  # A sole voter elects itself at once.

    def _replace_components(self, first_request_id: int) -> None:
        """Replace pysyncobj's wake-up pipe, snapshot store and log with our own."""
        close_pipe(vars(self).get("_SyncObj__pipeNotifier"))
        self._SyncObj__pipeNotifier = NullNotifier()

        # Begin with a higher request id at each start. The library would begin at zero (bug H6):
        #   1. A follower forwards a command to the leader as request 1, and restarts.
        #   2. It forwards another command, again as request 1. That one is lost.
        #   3. The leader's answer to the first arrives, and the second is reported as committed.
        self._SyncObj__commandsLocalCounter = first_request_id

        self._SyncObj__serializer = self._snapshots
        self._SyncObj__needLoadDumpFile = False

        journal = self._journal
        self._SyncObj__raftLog = journal
        if len(journal) == 0:
            journal.add(*FIRST_ENTRY)
            journal.sync()

        # Restore what the previous process had stored.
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
        """Return whether this member has heard from a leader within the last few heartbeats."""
        # That period is shorter than any election timeout. So the first member to ask for votes is
        # not refused by one that heard the leader a moment later; both would then stand at once.
        silence_s = self._clock() - self._leader_heard_at
        return bool(silence_s < SILENT_HEARTBEATS * self.conf.appendEntriesPeriod)

    def has_quorum(self, now: float) -> bool:
        """Return whether a Raft leader has recently been in contact with a majority.

        A follower checks that it has heard the leader. The leader counts the peers that have
        answered, because even a partitioned leader keeps its role for a while (hazard H14).
        """
        if self.leader_id is None:
            return False

        cutoff = now - self.conf.leaderFallbackTimeout
        if not self.is_leader:
            return bool(self._leader_heard_at > cutoff)

        response_times = self._SyncObj__lastResponseTime.values()
        responsive_peers = len([time for time in response_times if time > cutoff])
        voter_count = len(self.otherNodes) + 1
        responsive_voters = responsive_peers + 1  # The leader counts itself.
        return responsive_voters > voter_count / 2

    def pause_s(self) -> float:
        """Return how many seconds the event loop may sleep if no message arrives."""
        if not self._journal.is_synced():
            return 0.0  # The next tick must sync the new entries.

        if self.is_leader:
            wake_at = self._SyncObj__newAppendEntriesTime  # the next heartbeat
        elif self.hears_leader():
            # Wake up when the leader would count as silent.
            wake_at = self._leader_heard_at + SILENT_HEARTBEATS * self.conf.appendEntriesPeriod
        else:
            return float(self.conf.autoTickPeriod)
        return max(0.0, wake_at - self._clock())

    # --- ticks, messages and links ----------------------------------------------------------------

    def doTick(self, timeToWait: float = 0.0) -> None:
        """Run one round of pysyncobj's event loop, after syncing our log to disk.

        Raises:
            JournalError: This member's log can no longer be trusted.
        """
        self._advance_admission()

        # H10. A leader sends an entry before its own sync, so that two disks work at the same time.
        # But the library counts the leader's copy from the moment it is appended:
        #   1. A, the leader of three, appends an entry and sends it to B, which acknowledges it.
        #   2. A counts two copies, and commits the entry.
        #   3. A loses power, and its copy with it. A and C elect a leader without the entry.
        # In a tick, the library counts copies before it appends. So we sync before each tick.
        self._journal.sync()
        super().doTick(timeToWait)

    def _advance_admission(self) -> None:
        """Take the steps that are due before a member that started with an empty disk may vote.

        Such a member may have forgotten its earlier votes, and must not vote twice in one term.
        """
        while True:
            step = self._admission.decide(self.commit_index, self._clock())
            if step is None:
                return

            if isinstance(step, Adopt):
                # Adopt the peers' highest term, and assume that we have voted in it already.
                term = max(step.term, self.term)
                voted_for = FORGOTTEN if term else None
                self._SyncObj__setCurrentTerm(term, voted_for)
            else:  # We have caught up with the peers' logs.
                self._admit()

    def _SyncObj__onMessageReceived(self, node: Node, message: Body) -> None:
        """Handle a peer's message ourselves, or pass it to pysyncobj. Drop it if no case matches.

        A member that has started with an empty disk may have forgotten its votes. So it ignores
        elections and leaders until `_admission` allows them.
        """
        pass_to_library = super()._SyncObj__onMessageReceived
        match message["type"]:
            # Elections.
            case "pre_vote":
                self._on_pre_vote(node, message)
            case "pre_vote_answer":
                self._on_pre_vote_answer(node, message)
            case "request_vote" if self._admission.may_vote:
                pass_to_library(node, message)
            case "response_vote":
                is_new_vote = self._record_vote(node, message["term"])
                if is_new_vote:
                    pass_to_library(node, message)

            # A leader's log entries, and a follower's answer to them.
            case "append_entries" if self._admission.may_follow:
                self._on_append_entries(node, message)
            case "next_node_idx":
                self._on_follower_answer(node, message)

            # A command that a follower forwards to the leader. It must not change the members (H4).
            case "apply_command" if is_append(message["command"]):
                pass_to_library(node, message)
            case "apply_command_response":
                pass_to_library(node, message)

    def _SyncObj__onNodeConnected(self, node: Node) -> None:
        """Forget what was acknowledged on the previous connection to this peer."""
        super()._SyncObj__onNodeConnected(node)
        self._last_heartbeat_ack_at = float("-inf")  # Our last acknowledgement may have been lost.

        if self.is_leader:
            # The peer must acknowledge its entries again, as it may have lost its disk (bug H9):
            #   1. A, the leader of five, appends an entry. B acknowledges it.
            #   2. B's disk is replaced, and B starts again, empty.
            #   3. C acknowledges the entry. A counts three copies and commits, but only two exist.
            self._SyncObj__raftMatchIndex[node] = 0
            self._SyncObj__raftNextIndex[node] = self._journal.last_index + 1

    def _SyncObj__onNodeDisconnected(self, node: Node) -> None:
        """Stop sending the peer a snapshot. If it is the leader, fail the commands sent to it."""
        super()._SyncObj__onNodeDisconnected(node)
        self._snapshots.cancelTransmisstion(node)

        # H7. The library fails a forwarded command only when the leader changes:
        #   1. A follower forwards a command, and the connection breaks before it arrives.
        #   2. The connection comes back, and the leader is still the same.
        #   3. No answer ever comes, and the caller waits forever.
        if node == self._SyncObj__raftLeader:
            self._SyncObj__onLeaderChanged()

    def _SyncObj__onLeaderChanged(self) -> None:
        """Fail the commands that are on their way to the leader."""
        callbacks_by_request = self._SyncObj__commandsWaitingReply
        self._SyncObj__commandsWaitingReply = {}
        for _, callback in sorted(callbacks_by_request.items()):
            call_back(callback, None, FAIL_REASON.LEADER_CHANGED)

    def _on_hello(self, peer: str, hello: PeerHello) -> None:
        self._admission.on_answer(peer, hello.term, hello.last_index)
        self.digests.record_peer(peer, hello.applied, hello.digest)

    def _status(self) -> OwnStatus:
        """Return what this member reports about its log and state in its keep-alive messages."""
        return OwnStatus(
            term=self.term,
            last_index=self._journal.last_index,
            applied=self.raftLastApplied,
            digest=self._application.digest(self.state),
            cluster_id=self._application.cluster_id(self.state),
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
        """Return whether to stand for election now.

        pysyncobj calls this once the election timeout has passed, and stands if the result is True.
        """
        if not self._admission.may_lead(self._journal.last_index):
            return False

        # First ask whether the others would vote for us (a pre-vote: Ongaro's thesis, 9.6). That
        # changes no term, and peers that hear a leader say no. Without it:
        #   1. A member is cut off. At each timeout it raises its term, and gets no votes.
        #   2. It comes back with a term far above that of the healthy leader.
        #   3. The leader sees that term and steps down. Nothing is decided until the next election.
        now = self._clock()
        if self._prevote.has_won(now):
            return True
        if self._prevote.begins_round(now):
            self._send_pre_votes()
        return False

    def _send_pre_votes(self) -> None:
        """Ask every peer whether it would vote for this member in an election."""
        for node in self.otherNodes:
            request = {
                "type": "pre_vote",
                "round": self._prevote.round,
                "last_log_index": self._journal.last_index,
                "last_log_term": self._journal.last_term,
            }
            self._links.send(node, request)

    def _on_pre_vote(self, node: Node, message: Body) -> None:
        """Answer a peer that asks whether we would vote for it in an election."""
        would_vote = self._would_vote(message)
        if would_vote:
            self._postpone_own_candidacy()  # Two candidates at once would split the votes.

        answer = {
            "type": "pre_vote_answer",
            "round": message["round"],
            "term": self.term,
            "granted": would_vote,
        }
        self._links.send(node, answer)

    def _would_vote(self, message: Body) -> bool:
        """Return whether we have no leader, and the sender's log is at least as recent as ours."""
        if not self._admission.may_vote or self.is_leader or self.hears_leader():
            return False

        end_of_own_log = (self._journal.last_term, self._journal.last_index)
        end_of_peer_log = (message["last_log_term"], message["last_log_index"])
        return end_of_peer_log >= end_of_own_log

    def _postpone_own_candidacy(self) -> None:
        """Wait a little before standing for election, because another member is about to.

        Two simultaneous candidates split the votes and lose an election timeout. The delay is
        random, so that two members that asked each other do not collide again.
        """
        jitter_s = self._SyncObj__generateRaftTimeout() - self.conf.raftMinTimeout
        delay_s = (jitter_s + self.conf.appendEntriesPeriod) / 4
        deadline = self._clock() + delay_s
        self._SyncObj__raftElectionDeadline = max(self._SyncObj__raftElectionDeadline, deadline)

    def _on_pre_vote_answer(self, node: Node, message: Body) -> None:
        """Record a peer's answer to our question whether it would vote for us."""
        has_leader = self.is_leader or self.hears_leader()
        is_outdated = message["round"] != self._prevote.round
        if has_leader or is_outdated:
            return

        if message["term"] > self.term and self._admission.may_vote:
            self._step_down(message["term"])  # Our election must use a term that is still unused.
        if message["granted"]:
            self._prevote.granted(node.id, message["round"])

    def _record_vote(self, voter: Node, term: int) -> bool:
        """Record a vote for us, and return whether it is for our term and not a duplicate.

        The library counts messages, not voters, so duplicates must be filtered out here.
        """
        if self._election_term != self.term:
            self._election_term = self.term
            self._votes_received = set()

        if term != self.term or voter.id in self._votes_received:
            return False
        self._votes_received.add(voter.id)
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

    def _on_follower_answer(self, node: Node, message: Body) -> None:
        """Handle a follower's answer to append_entries, unless it belongs to another term."""
        if message["term"] > self.term:  # There has been a newer election, so we no longer lead.
            if self._admission.may_vote:
                self._step_down(message["term"])
                self._postpone_election()
            return

        # Ignore answers from earlier terms. The library would count them (bug H1). With 5 members:
        #   1. A leads. Some entries reach only B, whose acknowledgements are delayed.
        #   2. C is elected, and replaces those entries in A's log.
        #   3. A is elected again. It appends new entries at the same indices, which reach only D.
        #   4. B's old acknowledgements arrive. A counts A, D and B, and commits the new entries.
        #   5. A and D die. B, C and E go on without entries that were committed.
        is_for_our_leadership = self.is_leader and message["term"] == self.term
        if not is_for_our_leadership or node not in self._SyncObj__raftMatchIndex:
            return

        self._update_follower_progress(node, message)
        self._SyncObj__lastResponseTime[node] = self._clock()

    def _update_follower_progress(self, follower: Node, answer: Body) -> None:
        """Update from a follower's answer how much of our log it has, and what to send it next.

        The follower either acknowledges entries (success), or asks us to go back in the log
        (reset).
        """
        match_index = self._SyncObj__raftMatchIndex  # by follower, the last entry that it has
        next_index = self._SyncObj__raftNextIndex  # by follower, the next entry to send
        requested_index = answer["next_node_idx"]
        acknowledged_index = requested_index - 1

        if answer["success"] and acknowledged_index <= self._journal.last_index:
            match_index[follower] = max(match_index[follower], acknowledged_index)
            next_index[follower] = max(next_index[follower], requested_index)
        elif answer["reset"]:
            self._resend_from(follower, requested_index)

    def _resend_from(self, follower: Node, requested_index: int) -> None:
        """Go back in the log for a follower that has refused the entries which we sent it."""
        next_index = self._SyncObj__raftNextIndex  # by follower, the next entry to send

        # Never go forward. The library would obey any such request (bug H5):
        #   1. We send several batches to a follower whose log ends in wrong entries.
        #   2. The first batch conflicts with those, so it asks us to go back.
        #   3. The others begin beyond its log, so it asks us to go on from the end of that.
        #   4. That undoes step 2. The same batches are sent and refused forever.
        earlier_index = min(next_index[follower], requested_index)

        # But never go back to entries that the follower has acknowledged.
        acknowledged_index = self._SyncObj__raftMatchIndex[follower]
        next_index[follower] = max(earlier_index, acknowledged_index + 1, _FIRST_SENT_INDEX)
        self._SyncObj__newAppendEntriesTime = 0.0  # Send again at the next tick.

    # --- following --------------------------------------------------------------------------------

    def _on_append_entries(self, leader: Node, message: Body) -> None:
        """Handle a leader's message: log entries, a heartbeat, or a chunk of a snapshot."""
        if message["term"] < self.term:
            self._send_answer(leader, next_index=1)  # Our term tells it that it no longer leads.
            return
        self._follow(leader, message)

        if "prevLogIdx" in message:  # log entries, or a heartbeat
            self._on_entries(leader, message)
        elif message["serialized"] is not None:  # a chunk of a snapshot
            snapshot = self._snapshots.add_chunk(leader, tuple(message["serialized"]))
            if snapshot is not None:
                self._on_snapshot(leader, snapshot)

    def _follow(self, leader: Node, message: Body) -> None:
        """Accept the message's sender as the leader, and restart the election timer."""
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
        """Handle Raft's AppendEntries: store the entries if they continue our log.

        Otherwise ask the leader to resend from an earlier index. A heartbeat has no entries.
        """
        journal = self._journal
        entries = message["entries"]
        previous_index = message["prevLogIdx"]  # the index of the entry before the first one sent

        # If our log does not reach that entry, ask for everything after its end.
        if previous_index is None or previous_index > journal.last_index:
            self._send_answer(leader, next_index=journal.last_index + 1, reset=True)
            return
        if entries and index_of(entries[0]) != previous_index + 1:
            return  # The message is malformed.

        # Our log must agree with the leader's at that entry.
        is_trimmed = previous_index < journal.first_index
        if is_trimmed:
            # Trimmed entries were committed, so they agree with any leader's. Skip them.
            trimmed_count = journal.first_index - previous_index
            skipped_count = min(trimmed_count, len(entries))
            entries = entries[skipped_count:]
            previous_index += skipped_count
        elif journal.term_at(previous_index) != message["prevLogTerm"]:
            # The logs conflict. Ask for all entries of the conflicting term again.
            self._raise_if_committed(previous_index)
            self._send_answer(leader, next_index=self._start_of_term(previous_index), reset=True)
            return

        self._accept_entries(leader, entries, previous_index, message["commit_index"])

    def _accept_entries(
        self, leader: Node, entries: list[Entry], previous_index: int, leader_commit_index: int
    ) -> None:
        """Store the leader's entries, commit as far as is safe, and acknowledge them.

        The caller has checked that our log matches the leader's up to ``previous_index``.
        """
        self._merge_entries(entries)
        verified_index = previous_index + len(entries)

        # Commit only entries that are known to match the leader's. The library would commit up to
        # the end of our log, unchecked (bug H2):
        #   1. A leads, is cut off, and appends entries that nobody else gets.
        #   2. B is elected, and commits other entries at those indices.
        #   3. A is back, and gets B's commit index with the first chunk of a snapshot.
        #   4. A commits and applies its own entries, which the cluster never had.
        self._advance_commit(min(leader_commit_index, verified_index))

        # A message without entries is a heartbeat, and need not always be answered.
        ack = _HeartbeatAck(leader=leader.id, term=self.term, last_index=verified_index)
        if entries or self._should_answer_heartbeat(ack):
            self._send_answer(leader, next_index=verified_index + 1, success=True)

    def _merge_entries(self, entries: list[Entry]) -> None:
        """Add the leader's entries to our Raft log, and sync the log to disk."""
        journal = self._journal

        # Skip the entries that we have already. The library would instead cut off our log where the
        # batch begins, which is unsafe if a batch arrives twice (bug H3):
        #   1. The leader sends batches 1 and 2. We acknowledge both, and the leader commits them.
        #   2. Batch 1 arrives again, and we cut off batch 2.
        #   3. The leader dies, and the rest go on without entries that were committed.
        already_stored = 0
        for _, index, term in entries:
            if index > journal.last_index or journal.term_at(index) != term:
                break
            already_stored += 1
        new_entries = entries[already_stored:]

        # If our log has different entries at the same indices, the leader's replace them.
        if new_entries:
            first_new_index = index_of(new_entries[0])
            if first_new_index <= journal.last_index:
                self._raise_if_committed(first_new_index)
                journal.deleteEntriesFrom(first_new_index - journal.first_index)

        journal.extend(new_entries)
        journal.sync()  # Entries must be durable before they are acknowledged (H10).

    def _start_of_term(self, index: int) -> int:
        """Return the index of the first uncommitted entry in the same term as entry ``index``.

        A leader that goes back there skips a whole conflicting term at once (H5).
        """
        term = self._journal.term_at(index)
        while index - 1 > self.commit_index and self._journal.term_at(index - 1) == term:
            index -= 1
        return index

    def _raise_if_committed(self, index: int) -> None:
        """Raise DivergedError if an entry that differs from the leader's is committed here."""
        if index <= self.commit_index:
            raise DivergedError(
                f"entry {index} is committed here ({self.commit_index}) and differs from the "
                f"leader's: this member's log has diverged; {REJOIN}"
            )

    def _advance_commit(self, index: int) -> None:
        if index > self.commit_index:
            self._SyncObj__raftCommitIndex = index
            self._journal.setRaftCommitIndex(index)

    def _should_answer_heartbeat(self, ack: _HeartbeatAck) -> bool:
        """Decide whether to acknowledge a heartbeat, and if so, record the acknowledgement.

        An acknowledgement that the leader already has is repeated only occasionally, to show that
        this member is alive.
        """
        now = self._clock()
        repeat_at = self._last_heartbeat_ack_at + self.conf.leaderFallbackTimeout / 3
        if ack == self._last_heartbeat_ack and now < repeat_at:
            return False

        self._last_heartbeat_ack = ack
        self._last_heartbeat_ack_at = now
        return True

    def _send_answer(
        self, leader: Node, next_index: int, *, reset: bool = False, success: bool = False
    ) -> None:
        """Tell the leader which log index we need next.

        ``success`` acknowledges all earlier entries. ``reset`` asks the leader to go back there.
        """
        answer = {
            "type": "next_node_idx",
            "next_node_idx": next_index,
            "reset": reset,
            "success": success,
            "term": self.term,
        }
        self._links.send(leader, answer)

    # --- applying ---------------------------------------------------------------------------------

    @replicated  # type: ignore[untyped-decorator]
    def append(self, frame: bytes) -> None:
        """Propose a frame to the log. This body runs on every member once the frame is committed.

        This is the only replicated method. A frame is one byte for its kind, followed by the
        application's command, or by the key of a barrier.
        """
        kind = frame[:1]
        payload = frame[1:]
        if kind == BARRIER:
            self.applied_barriers.append(payload)
            return

        previous_state = self.state
        self.state = self._application.apply(previous_state, payload)
        if self._application.version(self.state) != self._application.version(previous_state):
            self.earlier_states.append(previous_state)

    def _SyncObj__applyLogEntries(self) -> bool:
        """Apply the committed entries, and return whether a leader should send a heartbeat now."""
        last_applied = self.raftLastApplied
        unapplied_count = max(0, self.commit_index - last_applied)
        entries = self._SyncObj__getEntries(last_applied + 1, unapplied_count)

        # Neither the command nor a callback may raise here. In the library (bug H13), a command
        # that raises is retried forever, and a callback that raises has its entry applied twice.
        for command, index, term in entries:
            result = self._apply_command(command, index)
            self._SyncObj__raftLastApplied = index
            self.digests.record_own(index, self._application.digest(self.state))

            # If this member has proposed an entry for that index, tell the proposer the result.
            for proposal_term, callback in self._SyncObj__commandsWaitingCommit.pop(index, ()):
                if proposal_term == term:
                    call_back(callback, result, FAIL_REASON.SUCCESS)
                else:  # Another leader's entry has replaced the proposal.
                    call_back(callback, None, FAIL_REASON.DISCARDED)

        # Unless messages are batched, a leader tells its followers of new commits at once.
        return bool(entries) and not self.conf.appendEntriesUseBatch

    def _apply_command(self, command: bytes, index: int) -> Any:
        """Run a committed entry's command, and return its result; None if it raises."""
        if not command.startswith(REGULAR):
            return None  # It is a no-op. We never change members or code versions in the log (H4).

        try:
            return self._SyncObj__doApplyCommand(command)
        except Exception:  # Raising here would block the log on every member forever.
            self.failed_frames += 1
            log.critical(
                "internal error: Raft log entry %d could not be applied, so every member skips "
                "it; please report this as a bug",
                index,
                exc_info=True,
            )
            return None

    # --- snapshots --------------------------------------------------------------------------------

    def _SyncObj__tryLogCompaction(self) -> None:
        """Compact a long Raft log: write a durable snapshot, and only then trim it (hazard H8)."""
        journal = self._journal
        is_long = len(journal) > self.conf.logCompactionMinEntries
        if not is_long and not self._SyncObj__forceLogCompaction:
            return
        self._SyncObj__forceLogCompaction = False

        # The trimmed log starts with the last applied entry and the one before it.
        last_applied_position = self.raftLastApplied - journal.first_index
        first_kept_position = last_applied_position - 1
        if first_kept_position <= 0:
            return  # There is nothing to trim.

        journal.sync()
        snapshot = Snapshot(
            state=self._application.encode(self.state),
            last=journal[last_applied_position],
            previous=journal[first_kept_position],
        )
        self._snapshots.write(snapshot)
        journal.deleteEntriesTo(first_kept_position)

    def _on_snapshot(self, leader: Node, snapshot: Snapshot) -> None:
        """Install a snapshot from the leader if it is ahead of our commits, and acknowledge it.

        The commit index advances only to the snapshot's index, because later entries in our log may
        differ from the leader's (hazard H2).
        """
        if snapshot.index > self.commit_index:
            try:
                state = self._application.decode(snapshot.state)
            except ValueError:
                log.critical(
                    "this node cannot decode the leader's snapshot of the map (Raft log entry %d); "
                    "check that all nodes run the same version of tiercluster",
                    snapshot.index,
                )
                return
            self._snapshots.write(snapshot)
            self._restore(snapshot, state)

        self._send_answer(leader, next_index=snapshot.index + 1, success=True)

    def _load_snapshot(self) -> None:
        """Restore the state from the snapshot on disk at startup, if there is one.

        Raises:
            DamagedError: The snapshot is unreadable, or entries between it and the log are missing.
        """
        snapshot = self._snapshots.read()

        # The log must reach back to where the snapshot ends or, without one, to the very beginning.
        required_entry = FIRST_ENTRY if snapshot is None else snapshot.previous
        first_index = self._journal.first_index
        if first_index > index_of(required_entry):
            raise DamagedError(
                f"the Raft log starts at entry {first_index}, but the snapshot of the earlier "
                f"entries is missing; {REJOIN}"
            )
        if snapshot is None:
            return

        try:
            state = self._application.decode(snapshot.state)
        except ValueError as error:
            raise DamagedError(f"{self._snapshots.path}: {error}; {REJOIN}") from error
        self._restore(snapshot, state)

    def _restore(self, snapshot: Snapshot, state: S) -> None:
        """Continue from a snapshot that is on disk, and from its decoded ``state``."""
        self._trim_log_to(snapshot)
        self.state = state
        self._SyncObj__raftLastApplied = snapshot.index
        self._advance_commit(snapshot.index)

        # Some of our proposals may be waiting for entries that the snapshot covers. We will never
        # see those entries, so the proposers are told that the outcome is unknown.
        proposals_by_index = self._SyncObj__commandsWaitingCommit
        covered_indices = [index for index in proposals_by_index if index <= snapshot.index]
        for index in covered_indices:
            for _, callback in proposals_by_index.pop(index):
                call_back(callback, None, FAIL_REASON.UNKNOWN_OUTCOME)

    def _trim_log_to(self, snapshot: Snapshot) -> None:
        """Drop the log entries that a snapshot covers, except for the last two.

        Afterwards the log begins with ``snapshot.previous`` and ``snapshot.last``.
        """
        journal = self._journal
        last_position = snapshot.index - journal.first_index  # of `snapshot.last`, in our log
        does_log_match_snapshot = (
            last_position < len(journal)
            and index_of(journal[last_position]) == snapshot.index
            and term_of(journal[last_position]) == term_of(snapshot.last)
        )
        is_second_entry = last_position == 1
        if does_log_match_snapshot and is_second_entry:
            return  # The log is trimmed already.

        # If the log matches, keep its later entries. The library would clear the log (bug H8):
        #   1. B and C acknowledge an entry. A commits it, and dies before they know that.
        #   2. B and C write snapshots, which end before the entry, and crash before the trim.
        #   3. They start again, clear their logs, and go on without the committed entry.
        later_entries = journal[last_position + 1 :] if does_log_match_snapshot else []
        journal.replace([snapshot.previous, snapshot.last, *later_entries])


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
        supporters = len(self._granted) + 1  # including this member
        has_majority = 2 * supporters > self.voters
        are_answers_recent = self.voters == 1 or now - self._asked_at <= self.valid_s
        if not (has_majority and are_answers_recent):
            return False

        self._granted.clear()
        return True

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
        self._own_digests: OrderedDict[int, str] = OrderedDict()
        self._peer_digests: dict[str, _PeerDigest] = {}  # the latest of each peer
        self._differing_peers: set[str] = set()
        self.mismatches = 0

    def record_own(self, index: int, digest: str) -> None:
        """Record our state's hash after log entry ``index``, and compare it with the peers'.

        Raises DigestError if a majority of the voters has a different hash.
        """
        self._own_digests[index] = digest
        if len(self._own_digests) > MAX_DIGESTS:
            self._own_digests.popitem(last=False)

        for peer, reported in self._peer_digests.items():
            if reported.log_index == index:
                self._compare(peer)

    def record_peer(self, peer: str, index: int, digest: str) -> None:
        """Record the hash of a peer's state after log entry ``index``, and compare it with ours.

        Raises DigestError if a majority of the voters differs from this member.
        """
        reported = _PeerDigest(log_index=index, digest=digest)
        if self._peer_digests.get(peer) != reported:
            self._peer_digests[peer] = reported
            self._compare(peer)

    def _compare(self, peer: str) -> None:
        """Compare a peer's latest hash with ours at the same log index, if we have one.

        Raises DigestError if a majority of the voters now differs from this member.
        """
        index, peer_digest = self._peer_digests[peer]
        own_digest = self._own_digests.get(index)
        if own_digest is None:
            return
        if own_digest == peer_digest:
            self._differing_peers.discard(peer)
            return

        self.mismatches += 1
        self._differing_peers.add(peer)
        log.critical(
            "the copies of the map differ after Raft log entry %d: digest %s here, %s at %s; "
            "save the logs and the raft directories of all nodes, and report this as a bug",
            index,
            own_digest,
            peer_digest,
            peer,
        )

        does_majority_differ = len(self._differing_peers) > self._voters / 2
        if does_majority_differ:
            peers = sorted(self._differing_peers)
            raise DigestError(
                f"this member's map after Raft log entry {index} differs from that of {peers}: "
                "this member discards its copy, and rejoins without a vote until it has caught up"
            )
