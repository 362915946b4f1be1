"""Starts and stops this node's Raft threads as it gains or loses a vote, or the voters change.

Each set of voters is a group, with its own Raft log.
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
    """Delete a Raft log that an earlier start has left without ever creating a cluster.

    For example, a voter loses its disk, is started without --join by mistake, and is refused. That
    leaves an empty log. After a restart with --join, the node would take that log for the
    cluster's, and could never commit. Deleting it is safe, because no other voter has relied on it.

    Raises:
        OSError: The log cannot be removed, so the node must not start.
    """
    directory = groups.directory_of(data, group=0)  # the log of a cluster's very first voters
    try:
        commands = groups.founder_commands(directory)
    except JournalError:  # The Raft worker will report the damage.
        return
    if commands is None:  # This is not a log that a sole voter has begun from nothing.
        return

    # Replay the log, to see whether the tier map ever had a member.
    state = MapState()
    for command in commands:
        state = apply_frame(state, command)
        if state.map.members:
            return
    groups.remove_log(directory)


def _read_last_known_state(settings: RaftSettings) -> MapState | None:
    """Return the tier map that this node saved when it became a voter, if it cannot vote yet.

    A new voter must catch up with the others before it may vote. Until then it has no map from
    Raft, and uses the saved one. The result is None in all other cases, or if the file cannot be
    read.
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
        """Find out from the disk which Raft log is the newest. No thread is started yet."""
        self._settings = settings
        self._process_id = process_id
        self._deliver = deliver
        self._configured_peers = configured_peers  # the addresses from --peer
        self.keys = keys

        # Each set of voters is a numbered "group", with a Raft log of its own.
        group = groups.newest_group(settings.data)
        self._role = groups.Participation(settings.id, group, settings.peers)

        self._worker: RaftWorker[MapState] | None = None  # runs Raft while this node is a voter
        self._learner: Learner | None = None  # tests this node before it becomes a voter
        self._future_voters: Voters = ()  # another node that is about to become a voter, if any
        self._old_threads: list[_Thread] = []  # told to stop, but perhaps stuck in disk I/O

    def first(self) -> RaftWorker[MapState] | None:
        """Create the Raft worker at the start of the process; None if this node does not vote."""
        if self._settings.joins_through:  # A node that joins through another starts as a non-voter.
            return None
        self._role = replace(self._role, is_voter=True)
        settings = self._raft_settings()

        # This is None unless the node is a new voter that has yet to catch up with the others.
        last_known_state = _read_last_known_state(settings)
        if last_known_state is None:
            return self._make_worker(settings, has_vote=True)

        # Publish that saved tier map, so that the node knows whom to ask for newer ones meanwhile.
        self._deliver(Applied(last_known_state))
        return self._make_worker(settings, has_vote=False)

    def fits(self, tier_map: TierMap) -> bool:
        return self._role.fits(tier_map)

    def use_map(self, tier_map: TierMap) -> None:
        """Give the Raft worker the voters' addresses, and prepare for a voter that is to be added.

        A node that is about to become a voter is called a learner. It first tests its connections
        to the current voters, so those must let it connect.
        """
        has_same_voters = tier_map.voters_since == self._role.group
        if not has_same_voters:
            return  # The caller switches to the new voters separately, with `next`.

        if self._worker is None:  # This node does not vote, but may be the learner.
            self._update_learner(tier_map)
        else:
            self._worker.use_addresses((*self._configured_peers, *tier_map.raft_voters))

            # Let the node that is about to become a voter connect, and no earlier such node.
            change = tier_map.voter_change
            future_voters = ((change.node, change.raft),) if change.learner else ()  # (id, address)
            if future_voters != self._future_voters:
                self._future_voters = future_voters
                self._update_worker_keys()
                self._worker.use_learner(change.learner, address=change.raft)

    def _update_learner(self, tier_map: TierMap) -> None:
        """Run a `Learner` thread for as long as the tier map names this node as the next voter.

        The thread tests this node's disk and its connections to the voters, before it gets its
        vote.
        """
        change = tier_map.voter_change  # Its `since`, a map version, identifies the change.
        is_already_running = self._learner is not None and self._learner.since == change.since
        if is_already_running:
            return

        # Any running learner belongs to an earlier change of the voters.
        wait_for_old_threads = self._retire_threads()
        if change.learner != self._settings.id:  # This node is not the one to get a vote.
            return

        self._role = replace(self._role, peers=tier_map.raft_voters)
        self._learner = Learner(
            self._raft_settings(), change.since, self._deliver, wait_for_old_threads
        )
        self._learner.start()

    def _retire_threads(self) -> Callable[[], None]:
        """Stop using the current Raft threads, and return a function that waits until they end.

        The caller has already stopped the Raft worker. The learner, which tests a node that is
        about to become a voter, is stopped here. The wait also covers older threads that are still
        running.
        """
        if self._learner is not None:
            self._learner.stop()

        threads = (*self._old_threads, self._worker, self._learner)
        running_threads = [thread for thread in threads if thread and thread.is_alive()]
        self._old_threads = running_threads
        self._worker = None
        self._learner = None
        self._future_voters = ()

        def wait_for_old_threads() -> None:
            for thread in running_threads:
                thread.join()

        return wait_for_old_threads

    def next(self, state: MapState, had_vote: bool) -> RaftWorker[MapState] | None:
        """Create the Raft worker for a new set of voters. The caller has stopped the old worker.

        Each set of voters has a Raft log of its own. So the new worker begins a new log from
        ``state``, and deletes the old logs. That disk I/O may hang, so it runs in another thread.

        Args:
            state: The tier map's state that names the new voters.
            had_vote: Whether this node was able to vote among the previous voters.

        Returns:
            The worker, not started yet; None if this node is not one of the new voters.
        """
        wait_for_old_threads = self._retire_threads()
        old_role = self._role
        new_role = old_role.after(state.map, self._process_id, had_vote)
        self._role = new_role

        # A non-voter has nothing to do, unless an operator has replaced the voters by force. Its
        # old log does not record that, and must be deleted.
        is_old_log_obsolete = old_role.is_given_up_by(state.map)
        if not new_role.is_voter and not is_old_log_obsolete:
            return None
        settings = self._raft_settings()

        def switch_logs() -> None:
            wait_for_old_threads()

            # Begin the new log. Leave out the results of past commands, which differ on
            # non-voters. A node that is still waiting for a result proposes its command again.
            initial_state = encode_state(replace(state, outcomes=()))
            groups.enter(settings, initial_state, has_vote=new_role.may_vote_at_once)
            groups.forget_earlier(self._settings.data, settings.group)

        if new_role.is_voter:
            return self._make_worker(
                settings, has_vote=new_role.may_vote_at_once, prepare=switch_logs
            )

        # A non-voter has no Raft worker to switch the logs, so a temporary thread does it.
        cleanup_thread = threading.Thread(
            target=_give_up_vote, args=(switch_logs,), name="leaving", daemon=True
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

        # The log applies commands to the tier map until one of them changes the voters.
        state_machine = TIER_MAP.until_voters_change(settings.group)
        reason_for_no_vote = "" if has_vote else NO_VOTE_YET
        worker = RaftWorker(
            settings,
            application=state_machine,
            deliver=deliver_if_current,
            no_vote_yet=reason_for_no_vote,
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
            raft_address=settings.raft,  # where this node listens
            advertised=settings.raft_address,  # where the others can reach it
            peers=self._role.peers,
            directory=groups.directory_of(settings.data, self._role.group),
            cluster=settings.cluster,
            group=self._role.group,
            keys=raft_keys_of(self.keys, self._role.peers),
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

        peers = (*self._role.peers, *self._future_voters)
        raft_keys = raft_keys_of(self.keys, peers)
        if raft_keys is not None:
            worker.use_keys(raft_keys)


def _assign_key_names(voters: set[str], key_names: set[str]) -> dict[str, str]:
    """Return the voter that each key identifies, by the key's name.

    A shard such as n1.3 uses the key of its node, n1. But Raft recognizes a sender by its key, so a
    key can stand for only one voter. If both n1 and n1.3 vote, the key identifies n1.
    """
    voters_with_own_key = voters & key_names
    voters_with_shared_key = voters - key_names

    voter_by_key_name = {first_member_of(voter): voter for voter in sorted(voters_with_shared_key)}
    for voter in voters_with_own_key:  # These take precedence.
        voter_by_key_name[voter] = voter
    return voter_by_key_name


def raft_keys_of(keys: NodeKeys | None, peers: tuple[tuple[str, str], ...]) -> RaftKeys | None:
    """Select the keys for Raft: this node's own pair, and the public key of each other voter.

    ``peers`` has the id and the address of each other voter. If a voter's key is missing, that is
    logged, and the voter gets a placeholder that never matches.
    """
    if keys is None:
        return None

    voters = {node for node, _ in peers}
    # A key is usually named after its voter, but a shard such as n1.3 uses the key named n1.
    voter_by_key_name = _assign_key_names(voters, key_names={name for name, _ in keys.nodes})
    peer_keys = [  # (voter, public key) pairs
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
