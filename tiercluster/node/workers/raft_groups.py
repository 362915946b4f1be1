"""Starts and stops this node's Raft threads as it gains or loses a vote, or the voters change.

Each set of voters is a *group*, with its own Raft log. A *learner* is a node that is about to get a
vote, and first tests its disk and its connections.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

import structlog

from tiercluster.node.access.security import NodeKeys
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    MapState,
    TierMap,
    Voters,
    apply_frame,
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


# The same on every node, whatever its settings.
TIER_MAP: Application[MapState] = Application(
    initial=MapState(),
    apply=apply_frame,
    encode=encode_state,
    decode=decode_state,
    digest=lambda state: state.map.digest,
    version=lambda state: state.map.version,
    voters_since=lambda state: state.map.voters_since,
    cluster_id=lambda state: state.map.cluster_id,
)


def forget_unfounded(data: Path) -> None:
    """Delete the Raft log of an earlier start that ended before it had created a cluster.

    Such a log holds no tier map, and no promise to another voter. It is left, for example, when
    a sole voter that has lost its disk is started without --join, and is refused. After a restart
    with --join, the node would mistake that empty log for the cluster's, and could never commit.

    Raises:
        OSError: The log cannot be removed, so the node must not start.
    """
    directory = groups.directory_of(data, 0)  # of the first group, which founds the cluster
    try:
        commands = groups.founder_commands(directory)
    except JournalError:  # The Raft worker will report the damage.
        return
    if commands is None:
        return

    # Replay the log, to see whether the tier map ever had a member.
    state = MapState()
    for command in commands:
        state = apply_frame(state, command)
        if state.map.members:
            return
    groups.remove_log(directory)


def _read_last_known_state(settings: RaftSettings) -> MapState | None:
    """Return the map state with which this node joined its group of voters.

    Return None if there is none, if it cannot be read, or once the node is admitted as a voter.
    """
    try:
        encoded_state = groups.known_before(settings.directory)
        if encoded_state is None:
            return None
        return decode_state(encoded_state)
    except (JournalError, ValueError) as error:
        log.error(
            "last_map_not_read",
            error=str(error),
            remedy="check `dmesg` for disk errors, and run `tiercluster doctor`",
        )
        return None


def _give_up_vote(switch_group: Callable[[], None]) -> None:
    """Switch the Raft files to a group in which this node has no vote, and log any failure."""
    try:
        switch_group()
    except JournalError as error:
        log.error(
            "old_log_not_removed",
            error=str(error),
            effect="this node is no longer a voter, but its old Raft log is still on its disk",
            remedy="check that the --data directory is writable and has free space",
        )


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
        configured_peers: The addresses from --peer, tried besides those on disk and in the map.
    """

    def __init__(
        self,
        settings: NodeSettings,
        process_id: str,
        keys: NodeKeys | None,
        deliver: Callable[[ConsensusEvent[Any]], None],
        configured_peers: Voters = (),
    ) -> None:
        self._settings = settings
        self._process_id = process_id
        self._deliver = deliver
        self.keys = keys
        group = groups.newest_group(settings.data)
        self._participation = groups.Participation(settings.id, group, settings.peers)

        self._worker: RaftWorker[MapState] | None = None
        self._learner: Learner | None = None  # while this node is to get a vote
        self._remote_learners: Voters = ()  # another node that is to get a vote, if any
        self._old_threads: list[_Thread] = []  # stopped, but perhaps hanging in their disk
        self._configured_peers = configured_peers

    def first(self) -> RaftWorker[MapState] | None:
        """Create the Raft worker at the start of the process; None if this node does not vote."""
        if self._settings.joins_through:
            return None
        self._participation = replace(self._participation, is_voter=True)
        settings = self._raft_settings()

        last_known_state = _read_last_known_state(settings)
        if last_known_state is None:
            return self._make_worker(settings, has_vote=True)

        # Until this node can vote, it gets its maps from the members that this state names.
        self._deliver(Applied(last_known_state))
        return self._make_worker(settings, has_vote=False)

    def fits(self, tier_map: TierMap) -> bool:
        return self._participation.fits(tier_map)

    def use_map(self, tier_map: TierMap) -> None:
        """Give the Raft worker the voters' addresses, and prepare a pending change of voters."""
        is_current_group = tier_map.voters_since == self._participation.group
        if not is_current_group:
            return
        if self._worker is None:  # This node does not vote, but may have been chosen to.
            self._update_learner(tier_map)
            return

        self._worker.use_addresses((*self._configured_peers, *tier_map.raft_voters))

        # Let the node that is about to become a voter, if any, test its connection to this one.
        change = tier_map.voter_change
        learners = ((change.node, change.raft),) if change.learner else ()
        if learners != self._remote_learners:
            self._remote_learners = learners
            self._update_worker_keys()
            self._worker.use_learner(change.learner, change.raft)

    def _update_learner(self, tier_map: TierMap) -> None:
        """Run a `Learner`, which tests the disk and network, while this node is to get a vote."""
        change = tier_map.voter_change
        is_already_running = self._learner is not None and self._learner.since == change.since
        if is_already_running:
            return

        # Any running learner belongs to an earlier change of the voters.
        wait_for_old_threads = self._retire_threads()
        if change.learner != self._settings.id:
            return

        self._participation = replace(self._participation, peers=tier_map.raft_voters)
        self._learner = Learner(
            self._raft_settings(), change.since, self._deliver, wait_for_old_threads
        )
        self._learner.start()

    def _retire_threads(self) -> Callable[[], None]:
        """Stop the learner, and let go of it and of the Raft worker, which is already stopped.

        Returns:
            A function that waits until their threads, and all earlier ones, have ended.
        """
        if self._learner is not None:
            self._learner.stop()

        threads = (*self._old_threads, self._worker, self._learner)
        running_threads = [thread for thread in threads if thread and thread.is_alive()]
        self._old_threads = running_threads
        self._worker = None
        self._learner = None
        self._remote_learners = ()

        def wait_for_old_threads() -> None:
            for thread in running_threads:
                thread.join()

        return wait_for_old_threads

    def next(self, state: MapState, had_vote: bool) -> RaftWorker[MapState] | None:
        """Create the Raft worker for the tier map's new voters. Stop the previous worker first.

        The new voters begin a new log from ``state``, and the old logs are deleted. That disk I/O
        may hang, so it is left to another thread: the new worker's, or a temporary one if this node
        is no longer a voter.

        Args:
            state: The state with the new voters, from which the new log begins.
            had_vote: Whether this node voted in the previous group.

        Returns:
            The worker, not started yet; None if this node has no vote.
        """
        wait_for_old_threads = self._retire_threads()
        previous = self._participation
        # The node's new role: whether it is a voter, and whether it may vote at once.
        participation = previous.after(state.map, self._process_id, had_vote)
        self._participation = participation

        # A non-voter has nothing to do, unless a forced replacement has made its log obsolete.
        if not participation.is_voter and not previous.is_given_up_by(state.map):
            return None
        settings = self._raft_settings()

        def switch_group_on_disk() -> None:
            wait_for_old_threads()
            # Drop the outcomes, which differ on non-voters; a waiting proposer proposes again.
            initial_state = encode_state(replace(state, outcomes=()))
            groups.enter(settings, initial_state, participation.may_vote_at_once)
            groups.forget_earlier(self._settings.data, settings.group)

        if participation.is_voter:
            return self._make_worker(
                settings, has_vote=participation.may_vote_at_once, prepare=switch_group_on_disk
            )

        # This node has lost its vote, so there is no Raft worker to remove the old log.
        cleanup_thread = threading.Thread(
            target=_give_up_vote, args=(switch_group_on_disk,), name="leaving", daemon=True
        )
        cleanup_thread.start()
        self._old_threads = [cleanup_thread]
        return None

    def _make_worker(
        self, settings: RaftSettings, has_vote: bool, prepare: Callable[[], None] | None = None
    ) -> RaftWorker[MapState]:
        """Create a Raft worker, without starting it, and make it the current one.

        ``prepare`` runs in the worker's thread before the worker opens its log.
        """

        def deliver_if_current(event: ConsensusEvent[Any]) -> None:
            if self._worker is worker:  # Drop late events from a worker that has been replaced.
                self._deliver(event)

        worker = RaftWorker(
            settings,
            application=TIER_MAP.until_voters_change(settings.group),
            deliver=deliver_if_current,
            no_vote_yet="" if has_vote else NO_VOTE_YET,
            prepare=prepare,
        )
        worker.use_addresses(self._configured_peers)
        self._worker = worker
        return worker

    def _raft_settings(self) -> RaftSettings:
        """Return the Raft settings for the current group of voters."""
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
            is_private=settings.is_private,
        )

    def use_keys(self, keys: NodeKeys) -> None:
        """Use these newly read keys, also for later Raft workers."""
        self.keys = keys
        self._update_worker_keys()

    def _update_worker_keys(self) -> None:
        """Give the running Raft worker or learner the keys of the nodes that it must talk to."""
        worker = self._worker or self._learner
        if worker is None:
            return

        peers = (*self._participation.peers, *self._remote_learners)
        raft_keys = raft_keys_of(self.keys, peers)
        if raft_keys is not None:
            worker.use_keys(raft_keys)


def _assign_key_names(voters: set[str], key_names: set[str]) -> dict[str, str]:
    """Return the voter that each key identifies, by the key's name.

    The members of a machine share the key of its first member. But Raft recognizes a sender by its
    key, so a key can stand for only one voter. A voter with a key in its own name takes precedence.
    """
    voter_by_key_name = {first_member_of(voter): voter for voter in sorted(voters - key_names)}
    for voter in voters & key_names:
        voter_by_key_name[voter] = voter
    return voter_by_key_name


def raft_keys_of(keys: NodeKeys | None, peers: tuple[tuple[str, str], ...]) -> RaftKeys | None:
    """Select the keys for a Raft worker, and log each voter that cannot connect for lack of one."""
    if keys is None:
        return None

    voters = {node for node, _ in peers}
    voter_by_key_name = _assign_key_names(voters, key_names={name for name, _ in keys.nodes})
    peer_keys = [
        (voter_by_key_name[name], public_key)
        for name, public_key in keys.nodes
        if name in voter_by_key_name
    ]

    voters_without_key = voters - {node for node, _ in peer_keys}
    for node in sorted(voters_without_key):
        log.error(
            "key_not_known",
            node=node,
            remedy=f"unless you have revoked that node's key, copy nodes/{node}.key into the "
            "--credentials directory, then send this process SIGHUP",
        )
        peer_keys.append((node, NO_KEY))

    return RaftKeys(keys.own.public, keys.own.secret, tuple(peer_keys))
