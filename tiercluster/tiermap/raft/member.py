"""Assembles one Raft member from its directory, log, snapshots, connections and algorithm."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from pysyncobj import SyncObjConf

from .admission import VoterAdmission
from .consensus import Application, HardenedSyncObj
from .data_directory import DataDirectory, Marker
from .events import RaftCounters
from .files import JournalError
from .groups import least_index
from .journal import Journal
from .links import Links, Wire
from .pysyncobj_setup import library_conf
from .settings import RaftSettings
from .snapshot import SnapshotStore


class PolledWire(Wire, Protocol):
    """A transport between Raft members that passes received bytes to ``deliver`` when polled."""

    deliver: Callable[[str, bytes], None]
    denied: int  # connections with an unknown key

    def poll(self, timeout_s: float) -> None: ...

    def close(self) -> None: ...


class RaftMember[S]:
    """One Raft member: opens its files and sockets, and runs the consensus on them.

    ``was_sick`` says that the node could not vote before, as after a disk error. The Raft log is
    then rewritten first, to prove that the disk works.

    Raises:
        JournalError: The member cannot take part, and has closed everything again. It is a
            DamagedError if an operator must step in.
    """

    def __init__(
        self,
        settings: RaftSettings,
        application: Application[S],
        open_wire: Callable[[RaftSettings], PolledWire],
        clock: Callable[[], float],
        session: int,
        was_sick: bool = False,
    ) -> None:
        self._settings = settings
        self._clock = clock
        self._closers: list[Callable[[], None]] = []  # one for each resource opened so far
        try:
            self._open(settings, application, open_wire, session, was_sick)
        except BaseException:
            self.close()
            raise

    def _open(
        self,
        settings: RaftSettings,
        application: Application[S],
        open_wire: Callable[[RaftSettings], PolledWire],
        session: int,
        was_sick: bool,
    ) -> None:
        """Open the member's files and sockets, and start the Raft algorithm on them."""
        marker = Marker(settings.cluster, settings.node_id, settings.group, settings.peers)
        directory = DataDirectory(settings.directory, marker, settings.fsync)
        self._closers.append(directory.close)

        journal = Journal(settings.directory, settings.fsync, rewrite=was_sick)
        self._closers.append(journal.close)

        self.wire = open_wire(settings)
        self._closers.append(self.wire.close)

        peers = frozenset(node for node, _ in settings.peers)
        self.links = Links(
            node_id=settings.node_id,
            peers=peers,
            cluster=settings.cluster,
            group=settings.group,
            wire=self.wire,
            clock=self._clock,
            session=session,
            keep_warm_s=settings.keep_warm_s,
            link_timeout_s=settings.link_timeout_s,
            address=settings.advertised,
        )
        self.admission = VoterAdmission(
            peers=peers,
            admitted=directory.admitted,
            now=self._clock(),
            timeout_s=settings.bootstrap_timeout_s,
            least=least_index(settings),
        )
        self.consensus = HardenedSyncObj(
            node_id=settings.node_id,
            peers=peers,
            conf=_build_library_conf(settings),
            links=self.links,
            journal=journal,
            snapshots=SnapshotStore(settings.directory / "snapshot", settings.fsync),
            admission=self.admission,
            admit=directory.admit,
            application=application,
            clock=self._clock,
            first_request_id=session,
        )

        self.consensus.use_poller(self)
        self.consensus.addOnTickCallback(self.links.tick)
        self.wire.deliver = self.links.receive

    def tick(self, wait_s: float) -> None:
        """Run one iteration of Raft's event loop: handle timers, apply commits, and read messages.

        Args:
            wait_s: The longest time to wait for messages. The wait ends earlier if work is due.

        Raises:
            JournalError: The log can no longer be trusted. The caller must close the member.
        """
        self.consensus.doTick(wait_s)

    def poll(self, timeout_s: float) -> None:
        """Wait for messages, or until work is due. pysyncobj calls this at the end of a tick."""
        self.wire.poll(min(timeout_s, self.consensus.pause_s()))

    @property
    def can_propose(self) -> bool:
        """Whether a proposal made now can reach a leader."""
        return self.consensus.is_leader or self.consensus.hears_leader()

    def propose(self, entry: bytes) -> None:
        """Propose an entry for the Raft log, without any guarantee that it will be committed."""
        self.consensus.append(entry)

    def counters(self) -> RaftCounters:
        """Return this member's error counts, together with its current set of voters."""
        peer_ids = dict(self._settings.peers).keys()
        return RaftCounters(
            denied=self.wire.denied,
            refused=self.links.refused,
            digest_mismatches=self.consensus.digests.mismatches,
            failed_frames=self.consensus.failed_frames,
            group=self._settings.group,
            voters=tuple(sorted([self._settings.node_id, *peer_ids])),
        )

    def close(self) -> None:
        """Close the sockets, the files and the directory's lock, in reverse order of opening."""
        while self._closers:
            close_resource = self._closers.pop()
            try:
                close_resource()
            except JournalError:
                continue  # The disk's failure has already been reported.


def _build_library_conf(settings: RaftSettings) -> SyncObjConf:
    """Translate our settings into the configuration of the Raft library, pysyncobj."""
    return library_conf(
        autoTick=False,
        autoTickPeriod=settings.tick_s,
        useFork=False,
        dynamicMembershipChange=False,
        # Batches would wait for the next heartbeat: 88 ms per commit instead of 2.
        appendEntriesUseBatch=False,
        appendEntriesBatchSizeBytes=settings.batch_bytes,
        appendEntriesPeriod=settings.heartbeat_s,
        raftMinTimeout=settings.election_min_s,
        raftMaxTimeout=settings.election_max_s,
        leaderFallbackTimeout=settings.leader_fallback_s,
        connectionTimeout=settings.link_timeout_s,
        commandsWaitLeader=False,
        commandsQueueSize=2 * settings.inbox_limit,
        logCompactionMinEntries=settings.compact_entries,
        logCompactionMinTime=10**9,  # Compact because of the log's length, never its age.
    )
