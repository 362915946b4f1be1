"""Starts and stops this node's Raft threads as it gains or loses a vote, or the voters change."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from typing import Any, Protocol

import structlog

from tiercluster.node.access.security import NodeKeys
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    MapState,
    TierMap,
    Voters,
    apply,
    decode_command,
    decode_state,
    encode_state,
    first_member_of,
)
from tiercluster.tiermap.raft import (
    Application,
    Applied,
    ConsensusEvent,
    JournalError,
    RaftKeys,
    RaftSettings,
    groups,
)

from .raft_learner import Learner
from .raft_worker import RaftWorker

NO_KEY = b"0" * 40  # placeholder for a voter's unknown key; never matches
NO_VOTE_YET = "the voters have changed; this node votes once it has caught up with all others"

log = structlog.get_logger("tiercluster.node")


def _apply_frame(state: MapState, frame: bytes) -> MapState:
    """Apply an encoded command to the state. An invalid one changes nothing, on any member."""
    try:
        command = decode_command(frame)
    except ValueError:
        return state
    return apply(state, command)


# The same on every node, whatever its settings.
TIER_MAP: Application[MapState] = Application(
    initial=MapState(),
    apply=_apply_frame,
    encode=encode_state,
    decode=decode_state,
    digest=lambda state: state.map.digest,
    version=lambda state: state.map.version,
    voters_since=lambda state: state.map.voters_since,
    founded=lambda state: state.map.founded,
)


def forget_unfounded(data: Path) -> None:
    """Delete the Raft log of an earlier start that ended before it had created a cluster.

    Such a log holds no map, and no promise to another voter. If it stayed:
    1. The only voter loses its disk. Started without flags, it creates a log, and is refused.
    2. It is started with --join, and the members' map names it as their voter.
    3. It takes the empty log for theirs: it has a quorum, but can never commit their next map.

    Raises:
        OSError: The log cannot be removed, so the node must not start.
    """
    directory = groups.directory_of(data, 0)
    try:
        commands = groups.founder_commands(directory)
    except JournalError:  # the Raft worker reports the damage
        return
    if commands is None:
        return
    states = accumulate(commands, _apply_frame, initial=MapState())
    if not any(state.map.members for state in states):
        groups.remove_log(directory)


def _known_before(settings: RaftSettings) -> MapState | None:
    try:
        known = groups.known_before(settings.directory)
        return None if known is None else decode_state(known)
    except (JournalError, ValueError) as error:
        log.error("last_map_not_read", error=str(error))
        return None


def _leave(enter: Callable[[], None]) -> None:
    try:
        enter()
    except JournalError as error:
        log.error("old_log_not_removed", error=str(error))


class _Thread(Protocol):
    def is_alive(self) -> bool: ...
    def join(self) -> None: ...


class RaftWorkers:
    """Creates and replaces this node's Raft worker as the set of voters changes.

    Args:
        settings: The node's settings.
        process_id: A string unique to this process.
        keys: The node's security keys, if it has any.
        deliver: Receives the events of the current worker. Late events of earlier ones are dropped.
        flags: The addresses from --peer, which are tried besides those on disk and in the map.
    """

    def __init__(
        self,
        settings: NodeSettings,
        process_id: str,
        keys: NodeKeys | None,
        deliver: Callable[[ConsensusEvent[Any]], None],
        flags: Voters = (),
    ) -> None:
        self._settings = settings
        self._process_id = process_id
        self._deliver = deliver
        self.keys = keys
        group = groups.newest_group(settings.data)
        self._participation = groups.Participation(settings.id, group, settings.peers)
        self._worker: RaftWorker[MapState] | None = None
        self._learner: Learner | None = None  # while this node is to get a vote
        self._learners: Voters = ()  # another node that is to get a vote, if any
        self._earlier: list[_Thread] = []  # stopped, but perhaps hanging in their disk
        self._flags = flags

    def first(self) -> RaftWorker[MapState] | None:
        """Create the Raft worker at the start of the process; None if this node does not vote."""
        if self._settings.joins_through:
            return None
        self._participation = replace(self._participation, is_voter=True)
        settings = self._raft_settings()
        known = _known_before(settings)
        if known is not None:  # it names the members to subscribe at until this one votes
            self._deliver(Applied(known))
        return self._make_worker(settings, has_vote=known is None)

    def fits(self, tier_map: TierMap) -> bool:
        return self._participation.fits(tier_map)

    def use_map(self, tier_map: TierMap) -> None:
        """Give the Raft worker the voters' addresses, and prepare a pending change of voters."""
        if tier_map.voters_since != self._participation.group:
            return
        change = tier_map.voter_change
        if self._worker is None:
            self._learn(tier_map)
            return
        self._worker.use_addresses((*self._flags, *tier_map.raft_voters))
        learners = ((change.node, change.raft),) if change.learner else ()
        if learners != self._learners:
            self._learners = learners
            self._pass_keys_on()
            self._worker.use_learner(change.learner, change.raft)

    def _learn(self, tier_map: TierMap) -> None:
        change = tier_map.voter_change
        if self._learner is not None and self._learner.since == change.since:
            return
        wait = self._retire()
        if change.learner == self._settings.id:
            self._participation = replace(self._participation, peers=tier_map.raft_voters)
            self._learner = Learner(self._raft_settings(), change.since, self._deliver, wait)
            self._learner.start()

    def _retire(self) -> Callable[[], None]:
        """Forget the stopped Raft worker, or stop the thread that tests if this node could vote.

        Returns:
            A function that waits until their threads, and all earlier ones, have ended.
        """
        if self._learner is not None:
            self._learner.stop()
        workers = (*self._earlier, self._worker, self._learner)
        self._earlier = earlier = [worker for worker in workers if worker and worker.is_alive()]
        self._worker = None
        self._learner = None
        self._learners = ()

        def wait() -> None:
            for worker in earlier:
                worker.join()

        return wait

    def next(self, state: MapState, had_vote: bool) -> RaftWorker[MapState] | None:
        """Create the Raft worker for the tier map's new voters. Stop the previous worker first.

        All disk I/O is left to another thread.

        Args:
            state: The state with the new voters, from which the new log begins.
            had_vote: Whether this node voted in the previous group.

        Returns:
            The worker, not started yet; None if this node has no vote.
        """
        wait = self._retire()
        last = self._participation
        self._participation = participation = last.after(state.map, self._process_id, had_vote)
        if not participation.is_voter and not last.is_given_up_by(state.map):
            return None
        settings = self._raft_settings()

        def enter() -> None:
            wait()
            # Drop the outcomes, which differ on non-voters; a waiting proposer proposes again.
            groups.enter(
                settings, encode_state(replace(state, outcomes=())), participation.may_begin
            )
            groups.forget_earlier(self._settings.data, settings.group)

        if participation.is_voter:
            return self._make_worker(settings, participation.may_begin, enter)
        leaving = threading.Thread(target=_leave, args=(enter,), name="leaving", daemon=True)
        leaving.start()
        self._earlier = [leaving]
        return None

    def _make_worker(
        self, settings: RaftSettings, has_vote: bool, prepare: Callable[[], None] | None = None
    ) -> RaftWorker[MapState]:
        def deliver(event: ConsensusEvent[Any]) -> None:
            if self._worker is worker:
                self._deliver(event)

        application = TIER_MAP.until_succeeded(settings.group)
        worker = RaftWorker(
            settings, application, deliver, "" if has_vote else NO_VOTE_YET, prepare
        )
        worker.use_addresses(self._flags)
        self._worker = worker
        return worker

    def _raft_settings(self) -> RaftSettings:
        settings = self._settings
        return RaftSettings(
            node_id=settings.id,
            raft_address=settings.raft,
            advertised=settings.raft_address,
            peers=self._participation.peers,
            directory=groups.directory_of(settings.data, self._participation.group),
            cluster=settings.cluster,
            group=self._participation.group,
            keys=raft_keys_of(self.keys, self._participation.peers),
        )

    def use_keys(self, keys: NodeKeys) -> None:
        """Use these newly read keys, also for later Raft workers."""
        self.keys = keys
        self._pass_keys_on()

    def _pass_keys_on(self) -> None:
        worker = self._worker or self._learner
        peers = self._participation.peers
        if worker and (keys := raft_keys_of(self.keys, (*peers, *self._learners))):
            worker.use_keys(keys)


def raft_keys_of(keys: NodeKeys | None, peers: tuple[tuple[str, str], ...]) -> RaftKeys | None:
    """Select the keys for a Raft worker, and log each voter that cannot connect for lack of one."""
    if keys is None:
        return None
    voters = {node for node, _ in peers}
    # A machine's members share a key. But a key identifies the sender, so it stands for one voter.
    own_keys = voters & {node for node, _ in keys.nodes}
    voter_of = {first_member_of(node): node for node in sorted(voters - own_keys)}
    voter_of |= {node: node for node in own_keys}
    known = tuple((voter_of[node], public) for node, public in keys.nodes if node in voter_of)
    missing = sorted(voters - {node for node, _ in known})
    for node in missing:
        log.error(
            "key_not_known",
            node=node,
            remedy=f"unless you have revoked it, copy nodes/{node}.key into the --credentials "
            "directory, then send this process SIGHUP",
        )
    own = keys.own
    return RaftKeys(own.public, own.secret, (*known, *((node, NO_KEY) for node in missing)))
