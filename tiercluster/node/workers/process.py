"""Runs one node in this process: creates its worker threads, and starts and stops them in order."""

from __future__ import annotations

import gc
import os
import signal
import sys
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum
from pathlib import Path
from typing import Any

import structlog
import zmq

from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.protocol.messages import (
    Kind,
    StatusQuery,
)
from tiercluster.cluster.protocol.node_status import decode_status
from tiercluster.common.formats import check_formats, record_formats
from tiercluster.common.units import short_size
from tiercluster.errors import TierclusterError
from tiercluster.node.access.security import NodeKeys, find_new_application, load_node_keys
from tiercluster.node.common.messages import KeysNotRenewed, LendDisk, UseKeys
from tiercluster.node.control.actions import StatusesHeard
from tiercluster.node.control.identity import DataFound, Start, plan_start
from tiercluster.node.control.map_source import Consensus
from tiercluster.node.settings import NodeSettings
from tiercluster.platforms.heap import keep_free_pages, return_free_pages, share_one_heap
from tiercluster.platforms.signals import accept_reloads
from tiercluster.tiermap import (
    THIS_RELEASE,
    MapState,
    Member,
    NodeState,
    TierMap,
    Voters,
    first_member_of,
    process_id_for,
)
from tiercluster.tiermap.raft import ConsensusEvent, lock_directory

from . import missed_changes_file
from .control import ControlWorker
from .default_ports import addresses_of_members
from .etcd_gateway import EtcdClient, EtcdLocation, load_secrets
from .inbox import Inbox
from .logs import log_to_stderr
from .map_on_etcd import MapOnEtcd
from .map_subscriber import MapSubscriberWorker
from .raft_groups import RaftWorkers, forget_unfounded
from .resources import raise_limit
from .saved_map import MapSaver, examine, forget
from .shard import ShardWorker
from .single_requests import ask_node, greet
from .supervisor import Supervisor

# A full collection walks every entry of the directory, which would stop the heartbeats, so it
# hardly ever runs. Long-lived objects (entries, requests, reads) must not be part of a cycle.
# Tracebacks die young.
GC_THRESHOLDS = (5_000, 10, 1_000_000)
SWITCH_INTERVAL_S = 1e-4  # measured: docs/design/structure.md#threads
# Free pages go back to the system this often, which takes at most 1/5000 of the time.
TRIM_INTERVAL_S = 60.0
TRIM_PAUSE_FACTOR = 5000
INBOX_LIMIT = 10  # messages queued for the main thread; see `Node.on_hangup`
KEPT_FREE_BYTES = 32 * 2**20  # between trims: a large answer's values, and the answer made of them
# Begins a clean stop, and never counts as the second signal. Before the node has a handler for it,
# it ends the process, which has not opened its disk by then.
END_OF_INPUT = signal.SIGUSR1

log = structlog.get_logger("tiercluster.node")


class MainMessage(Enum):
    """A message to the main thread."""

    ENDED = "ended"
    RENEW_KEYS = "renew keys"


@dataclass(frozen=True, slots=True)
class ApplicationAdded:
    """Tells the main thread that the client with this key belongs to a new application."""

    public_key: bytes


class StartError(Exception):
    """This node cannot start; the text says why and what to do."""


class WrongSettings(StartError):
    """This node can never start with these settings."""


class Dismissed(StartError):
    """The node must not join: it was removed, or its tier map was abandoned by the cluster."""


def run_node(
    settings: NodeSettings,
    announce: Callable[[bool], None],
    before_start: Callable[[Node], None] | None = None,
) -> int:
    """Run one node in this process until it stops, as on SIGTERM or SIGINT.

    Args:
        settings: The node's settings.
        announce: Called once the node is ready, with whether it is a voter.
        before_start: If given, called with the node before it starts. The caller must then handle
            signals and stop the node itself.

    Returns:
        The exit status: 0 after a clean stop, and 1 if a worker has failed.

    Raises:
        StartError: The node cannot start, or its cluster has rejected it (`Dismissed`).
    """
    # Set up the memory allocator, the file limit and the interpreter for running a node.
    share_one_heap()
    keep_free_pages(KEPT_FREE_BYTES)
    raise_limit()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.set_threshold(*GC_THRESHOLDS)
    log_to_stderr(settings.id if settings.shard_of else "")

    # Log how much memory is left for buffers, or warn if the memory limit is too low.
    budget = settings.memory
    is_first_shard = settings.id == settings.key_name  # It logs for the whole machine.
    if budget.size_bytes is not None and is_first_shard:
        if budget.shortage is None:
            log.info("memory_budget", for_buffers=short_size(budget.size_bytes))
        else:
            problem = budget.shortage.describe(settings.id)
            log.warning("memory_limit_too_low", problem=problem, remedy=budget.shortage.advice)

    def on_ready() -> None:
        voters = dict(node.control.view().map.raft_voters)
        announce(settings.id in voters)
        supervisor.notify("READY=1")

    node = Node(settings, on_ready)
    gc.freeze()  # Exempt the node's tables, which may grow large, from garbage collection.
    supervisor = Supervisor(os.environ, node.control.life)  # reports to systemd, if that runs us

    if before_start is None:
        _handle_signals(node, supervisor)
    else:
        before_start(node)
    accept_reloads()  # From now on, SIGHUP can be handled.

    with node.inbox.woken_by_signals():
        node.start()  # a StartError leaves nothing to close
        supervisor.start()
        try:
            wait_for_end(node)
        finally:
            supervisor.end()
            node.close()

    outcome = node.control.finish
    if outcome.refusal:
        raise Dismissed(outcome.refusal)
    return 0 if outcome.ok else 1


def wait_for_end(node: Node) -> None:
    """Block the main thread until the node ends, reloading keys and freeing memory meanwhile."""
    pause_s = TRIM_INTERVAL_S
    while True:
        match node.inbox.receive(pause_s):
            case MainMessage.ENDED:
                return
            case MainMessage.RENEW_KEYS:
                node.renew_keys()
            case ApplicationAdded(public_key):
                node.admit_application(public_key)
            case None:  # No message came. Free memory, but less often if that takes long.
                trim_duration_s = return_free_pages()
                pause_s = max(TRIM_INTERVAL_S, TRIM_PAUSE_FACTOR * trim_duration_s)


def _handle_signals(node: Node, supervisor: Supervisor) -> None:
    """Install the handlers for the signals that stop a node, and for SIGHUP, which reloads keys.

    The first SIGTERM or SIGINT begins a clean stop, and a second one exits at once.
    """

    def on_stop_signal(number: int, frame: object) -> None:
        if node.control.is_stopping and number != END_OF_INPUT:
            os._exit(128 + number)  # the shell's convention for an exit caused by a signal
        supervisor.notify("STOPPING=1")
        node.stop()

    for number in (signal.SIGTERM, signal.SIGINT, END_OF_INPUT):
        signal.signal(number, on_stop_signal)
    signal.signal(signal.SIGHUP, node.on_hangup)


class Node:
    """All the workers of one node.

    Raises:
        StartError: The node cannot start with these settings and this data directory.
    """

    def __init__(self, settings: NodeSettings, on_ready: Callable[[], None]) -> None:
        # Read the data directory, whose contents can override the settings.
        self._lock = _lock_data_directory(settings.data)
        configured_peers = settings.peers
        on_disk = _examine_data_directory(settings.data)
        missed_changes = _read_missed_changes(settings.data)
        settings, saved_state = _plan_start(settings, on_disk)
        self._settings = settings
        self._member_addresses = addresses_of_members(settings, saved_state.map)

        self._keys = keys = _load_keys(settings)
        _check_voter_keys(settings, keys)
        link_keys = keys.for_links if keys else None
        _refuse_duplicate_id(settings, saved_state.map, link_keys)

        if on_disk.damage:
            log.warning(
                "damage_found",
                what=on_disk.damage,
                remedy="check `dmesg` for disk errors, and run `tiercluster doctor`",
            )
        if not saved_state.map.members:
            forget(settings.data)

        # Create the workers. Their threads do not run until `start`.
        process_id = process_id_for(uuid.uuid4().hex, THIS_RELEASE)
        self.inbox: Inbox[MainMessage | ApplicationAdded] = Inbox(INBOX_LIMIT)  # main thread's
        self._saver = MapSaver(settings.data, settings.id, saved_state)
        self.control = ControlWorker(
            settings,
            process_id,
            tell_shard=lambda order: self._shard.orders.tell(order),
            make_consensus=lambda tell: _make_consensus(
                settings, configured_peers, saved_state, process_id, keys, tell
            ),
            ask_statuses=lambda members: self._ask_statuses_in_background(members, link_keys),
            on_ready=on_ready,
            on_end=lambda: self.inbox.tell(MainMessage.ENDED),
            saved=saved_state,
            save=self._saver.save,
        )
        self._shard = ShardWorker(
            settings, process_id, self.control.report, keys, missed_changes, self._on_new_key
        )

        self._http = None
        if settings.http:
            from .http import HttpServer  # noqa: PLC0415 - slow to import, and few members have one

            self._http = HttpServer(
                settings.http,
                view=self.control.view,
                keys=keys,
                is_alive=self.control.is_alive,
                shows_names=settings.http_shows_names,
                is_private=settings.is_private,
            )

    def start(self) -> None:
        """Bind the ports and start all workers. Raise `StartError` if a port cannot be bound."""
        try:
            self._shard.bind(self._member_addresses)
        except zmq.ZMQError as error:
            raise StartError(f"cannot listen on {self._settings.listen}: {error}") from error
        except OSError as error:
            direct_address = self._settings.direct or "a free port"
            raise StartError(f"cannot listen on {direct_address}: {error}") from error

        self._shard.start()
        self._saver.start()
        self.control.consensus.start()
        self.control.start()
        if self._http is not None:
            self._http.start()

    def _ask_statuses_in_background(
        self, members: tuple[Member, ...], keys: CurveKeys | None
    ) -> None:
        threading.Thread(
            target=self._ask_statuses, args=(members, keys), name="statuses", daemon=True
        ).start()

    def _ask_statuses(self, members: tuple[Member, ...], keys: CurveKeys | None) -> None:
        """Ask each member for its status, and pass the answers on to the control thread."""
        cluster_id = self.control.view().map.cluster_id
        statuses = {}
        for member in members:
            # A member that does not answer in time, or answers badly, is left out.
            with suppress(TierclusterError, ValueError, zmq.ZMQError):
                answer = ask_node(
                    member.address, Kind.STATUS, StatusQuery(), keys, to=(member.id, cluster_id)
                )
                statuses[member.id] = decode_status(answer)

        self.control.inbox.tell(StatusesHeard(statuses))

    def on_hangup(self, number: int, frame: object) -> None:
        """Handle SIGHUP: have the main thread reload the keys."""
        # Leave room for ENDED. Of two queued messages, one is RENEW_KEYS or ENDED already.
        if len(self.inbox) < 2:
            self.inbox.tell(MainMessage.RENEW_KEYS)

    def _on_new_key(self, public_key: bytes) -> None:
        """Have the main thread admit a new application. The authenticator's thread calls this."""
        if not self.inbox:  # Otherwise the client is refused this time, and tries again.
            self.inbox.tell(ApplicationAdded(public_key))

    def admit_application(self, public_key: bytes) -> None:
        """Start to accept an application whose key was just added to the credentials directory.

        Only that application's key is loaded. A full reload would also pick up other changes in the
        directory, such as a step of a key rotation, which the operator applies node by node.
        """
        keys = self._keys
        directory = self._settings.credentials
        assert keys is not None
        assert directory is not None

        # The caller has seen the key's file, but read it again: it may have been revoked since.
        with suppress(ValueError):  # The file is unusable now. The authenticator reports that.
            added = find_new_application(directory, public_key, keys.credentials)
            if added:
                self._use_keys(replace(keys, clients={**added, **keys.clients}))
                log.info("application_added", credential=added[public_key].name)

    def _use_keys(self, keys: NodeKeys) -> None:
        self._keys = keys
        if self._http is not None:  # first, so that it hides names before a new client can ask
            self._http.use_keys(keys)
        self._shard.orders.tell(UseKeys(keys))
        self.control.inbox.tell(UseKeys(keys))

    def renew_keys(self) -> None:
        """Read the key directory again, and use its keys.

        If they are unusable, log an error and keep the old ones.
        """
        try:
            keys = _load_keys(self._settings)
            if keys is not None:
                _check_keeps_quorum(self._settings, keys, self.control.view().map)
        except StartError as error:
            self._shard.orders.tell(KeysNotRenewed())
            log.error(
                "keys_not_renewed",
                error=str(error),
                effect="this node keeps its old credentials, and still accepts any that you have "
                "just revoked",
                remedy="fix the error, and send SIGHUP again",
            )
            return
        if keys is None:  # The node runs without keys.
            return

        self._use_keys(keys)
        log.info(
            "keys_renewed",
            own=keys.own.public.decode(),
            shown=keys.server.public.decode(),  # the key that this node presents to clients
            nodes=len(keys.nodes),
            admins=len(keys.admins),
            clients=len(keys.clients),
        )

    @property
    def http_address(self) -> str:
        """Where the HTTP port listens; empty if there is none."""
        return self._http.address if self._http is not None else ""

    def lend_disk(self, max_bytes: int) -> bool:
        """Let the cold tier grow to ``max_bytes`` while keys move between a machine's shards.

        0 restores its normal size. Return False if the shard's inbox is full.
        """
        return self._shard.orders.tell(LendDisk(max_bytes))

    def stop(self) -> None:
        """Begin a clean stop. The main thread gets MainMessage.ENDED once the node has stopped."""
        self.control.stop()

    def close(self) -> None:
        """Stop the remaining workers, after MainMessage.ENDED."""
        self.control.consensus.stop()
        self._saver.close()
        self._shard.join(2.0)
        if self._http is not None:
            self._http.stop()
        os.close(self._lock)


# --- the steps of a start -------------------------------------------------------------------------


def _lock_data_directory(data: Path) -> int:
    """Lock the data directory against other nodes, and return the lock's file descriptor.

    Raises:
        StartError: Another node holds the lock, or the directory cannot be used.
    """
    try:
        check_formats(data)  # This must come before the lock file is created.
        lock = lock_directory(data)
        record_formats(data)
    except BlockingIOError as error:
        message = f"another node is using --data {data}: give this node a separate directory"
        raise StartError(message) from error
    except OSError as error:
        raise _unusable_directory(data, error) from error
    return lock


def _unusable_directory(data: Path, error: OSError) -> StartError:
    return StartError(f"cannot use --data {data}: {error.strerror or error}")


def _make_consensus(
    settings: NodeSettings,
    configured_peers: Voters,
    saved_state: MapState,
    process_id: str,
    keys: NodeKeys | None,
    tell: Callable[[ConsensusEvent[Any]], object],
) -> Consensus:
    """Create the node's source of tier maps: etcd, Raft, or a subscription to another member.

    ``tell`` queues an event from that source for the control thread.
    """

    def deliver(event: ConsensusEvent[Any]) -> None:
        tell(event)

    raft_workers = RaftWorkers(settings, process_id, keys, deliver, configured_peers)

    # While this node takes no part in Raft or etcd, it subscribes to another member's tier maps.
    # `first` is the address to try first.
    def make_subscriber(state: MapState, first: str) -> MapSubscriberWorker:
        return MapSubscriberWorker(
            node=settings.id,
            seed=settings.join,
            deliver=deliver,
            keys=raft_workers.keys,
            state=state,
            first=first,
        )

    uses_etcd = bool(settings.map)
    # With Raft, a node that does not vote gets None.
    worker = _make_etcd_worker(settings, deliver) if uses_etcd else raft_workers.first()
    return Consensus(worker, make_subscriber, raft_workers, settings.id, saved_state)


def _make_etcd_worker(
    settings: NodeSettings, deliver: Callable[[ConsensusEvent[Any]], None]
) -> MapOnEtcd:
    """Create the worker that keeps the tier map in etcd, or raise `WrongSettings`."""
    try:
        load_secrets(settings.map_secrets)  # Only a check; the client reads them again.
        location = EtcdLocation.parse(settings.map)
    except ValueError as error:
        raise WrongSettings(f"--map, --map-secrets: {error}") from error

    client = EtcdClient(location, settings.map_secrets)
    return MapOnEtcd(settings.id, location.name, client, deliver)


def _examine_data_directory(data: Path) -> DataFound:
    """Read the data directory, after removing the Raft log of a start that founded no cluster."""
    contents = examine(data)
    if contents.saved.map.members:
        return contents

    try:
        forget_unfounded(data)
    except OSError as error:
        raise _unusable_directory(data, error) from error
    return examine(data)


def _read_missed_changes(data: Path) -> bytes:
    """Return the ledger changes that the last stop saved; raise `StartError` if reading fails."""
    try:
        return missed_changes_file.read_missed_changes(data)
    except OSError as error:
        path = data / missed_changes_file.NAME
        text = f"cannot read {path}: {error.strerror}; repair or delete that file"
        raise StartError(text) from error


def _plan_start(settings: NodeSettings, stored: DataFound) -> Start:
    try:
        return plan_start(settings, stored)
    except ValueError as error:
        raise StartError(str(error)) from error


def _check_voter_keys(settings: NodeSettings, keys: NodeKeys | None) -> None:
    """Raise `WrongSettings` if the public key of another voter is missing."""
    if keys is None:
        return

    known_nodes = dict(keys.nodes)
    for node, _ in settings.peers:
        if node not in known_nodes:
            raise WrongSettings(
                f"{settings.credentials}/nodes/{node}.key, the public key of a voter, is missing"
            )


def _check_keeps_quorum(settings: NodeSettings, keys: NodeKeys, tier_map: TierMap) -> None:
    """Check that the reloaded security keys still let a majority of the Raft voters connect.

    If only a minority's keys are missing, that is merely logged. The operator may have revoked them
    on purpose, as when a machine was stolen.

    Raises:
        WrongSettings: The keys of at least half of the voters are missing. This suggests an
            incomplete copy of the directory, and would end the quorum.
    """
    voter_ids = [member.id for member in tier_map.voters]
    if not voter_ids:  # The node has no tier map yet.
        voter_ids = [settings.id, *dict(settings.peers)]

    # A key is named after its node, and serves all that node's shards: n1.3 has the key of n1.
    required_keys = {first_member_of(voter_id) for voter_id in voter_ids}
    available_keys = {node for node, _ in keys.nodes}
    missing_keys = sorted(required_keys - available_keys)
    if not missing_keys:
        return

    if 2 * len(missing_keys) >= len(required_keys):
        raise WrongSettings(
            f"{settings.credentials}/nodes has no .key of the voters {', '.join(missing_keys)}, "
            "and this node cannot reach a quorum without them: copy their .key files there"
        )
    remedy = "replace these voters, or put their .key files back and send SIGHUP"
    log.warning("voters_shut_out", voters=missing_keys, remedy=remedy)


def start_errors(settings: NodeSettings) -> Iterator[tuple[str, StartError]]:
    """Check a node's files without changing them, and yield the errors that a start would raise.

    Each item is a pair of a subject, such as "data" or "credentials", and the error.
    """
    try:
        check_formats(settings.data)
        # The data directory can change the settings, which the checks below must then use.
        settings = _plan_start(settings, examine(settings.data)).settings
    except StartError as error:
        yield "data", error
    except OSError as error:
        yield "data", _unusable_directory(settings.data, error)

    try:
        _check_voter_keys(settings, _read_keys(settings))
    except StartError as error:
        yield "credentials", error

    try:
        if settings.map:  # The tier map is kept in etcd.
            load_secrets(settings.map_secrets)
    except ValueError as error:
        yield "etcd secrets", WrongSettings(f"--map-secrets: {error}")


def _read_keys(settings: NodeSettings) -> NodeKeys | None:
    """Return the node's security keys, or None if it has none. Raise `WrongSettings` if invalid."""
    if settings.credentials is None:
        return None
    try:
        return load_node_keys(settings.credentials, settings.key_name)
    except ValueError as error:
        raise WrongSettings(str(error)) from error


def _load_keys(settings: NodeSettings) -> NodeKeys | None:
    """Read the node's security keys, and warn if keys from before a rotation are still accepted."""
    keys = _read_keys(settings)
    if keys is None or settings.credentials is None:
        return None

    if keys.old_folders:
        folders = [str(settings.credentials / folder) for folder in keys.old_folders]
        remedy = "after `tiercluster keygen --rotate finish`, delete these folders and send SIGHUP"
        log.warning("old_keys_still_accepted", folders=folders, remedy=remedy)
    return keys


def _refuse_duplicate_id(settings: NodeSettings, saved: TierMap, keys: CurveKeys | None) -> None:
    """Raise `StartError` if another process is running with this node's id.

    The two would keep replacing each other in the tier map, or split the cluster in two.
    """
    # First look at the address that this node has in the tier map on its disk.
    address = _find_duplicate(saved, settings, keys)
    if address:
        raise StartError(
            f"{settings.id} is already running at {address}, and {settings.data} is a copy of its "
            "directory: stop that node first, or give this one an empty --data and another --id"
        )

    address = _find_duplicate_through_seed(settings, keys)
    if address:
        raise StartError(
            f"{settings.id} is already running at {address}: stop that one first, or give this one "
            "another --id"
        )


def _find_duplicate_through_seed(settings: NodeSettings, keys: CurveKeys | None) -> str | None:
    """Look for a duplicate of this node in the tier map of the node that it joins (the seed).

    Return the duplicate's address, or None. A new voter has no seed, but the other voters refuse a
    duplicate themselves.
    """
    seed_address, _, _ = settings.joins_through.partition(",")
    seed = greet(seed_address, keys) if seed_address else None
    if seed is None:
        return None

    member = seed.tier_map.member(settings.id)
    if member is None or member.state is not NodeState.UP:
        return None
    return _find_duplicate(seed.tier_map, settings, keys)


def _find_duplicate(
    tier_map: TierMap, settings: NodeSettings, keys: CurveKeys | None
) -> str | None:
    """Return the address at which another process runs with this node's id, or None.

    Only the address that the tier map has for this node is tried.
    """
    member = tier_map.member(settings.id)
    if member is None or member.address == settings.address:
        return None

    other = greet(member.address, keys)  # Ask whoever listens there for its id and its map.
    if other is None:
        return None

    is_same_cluster = other.tier_map.identity == tier_map.identity
    if is_same_cluster and other.node == member.id:
        return member.address
    return None
