"""One node: creates the workers, connects them, and starts and stops them in order."""

from __future__ import annotations

import gc
import os
import signal
import sys
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum
from pathlib import Path
from typing import Any

import structlog
import zmq

from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.net.link import Link, wait_for
from tiercluster.cluster.net.sockets import new_context
from tiercluster.cluster.protocol.codec import encode_request
from tiercluster.cluster.protocol.messages import (
    ANY_MEMBER,
    CLIENT_ID_BYTES,
    Fields,
    Hello,
    Kind,
    Recipient,
    Request,
    Result,
    StatusQuery,
    Welcome,
)
from tiercluster.cluster.protocol.node_status import decode_status
from tiercluster.common.clock import monotonic
from tiercluster.common.formats import check_formats, record_formats
from tiercluster.common.units import short_size
from tiercluster.errors import TierclusterError
from tiercluster.node.access.security import NodeKeys, load_node_keys
from tiercluster.node.common.messages import KeysNotRenewed, LendDisk, UseKeys
from tiercluster.node.control.actions import StatusesHeard
from tiercluster.node.control.identity import DataFound, Start, plan_start
from tiercluster.node.control.map_source import Consensus
from tiercluster.node.settings import NodeSettings
from tiercluster.platforms.heap import keep_free_pages, return_free_pages, share_one_heap
from tiercluster.platforms.signals import accept_reloads
from tiercluster.tiermap import (
    MapState,
    Member,
    NodeState,
    TierMap,
    Voters,
    decode_map,
    first_member_of,
)
from tiercluster.tiermap.raft import ConsensusEvent, lock_directory

from . import missed_changes_file
from .control import ControlWorker
from .etcd_gateway import EtcdClient, EtcdLocation, load_secrets
from .inbox import Inbox
from .logs import log_to_stderr
from .map_on_etcd import MapOnEtcd
from .map_subscriber import MapSubscriberWorker
from .raft_groups import RaftWorkers, forget_unfounded
from .resources import raise_limit
from .saved_map import MapSaver, examine, forget
from .shard import ShardWorker
from .supervisor import Supervisor

# A full collection walks every entry of the directory, which would stop the heartbeats, so it
# hardly ever runs. Long-lived objects (entries, requests, reads) must not be part of a cycle.
# Tracebacks die young.
GC_THRESHOLDS = (5_000, 10, 1_000_000)
SWITCH_INTERVAL_S = 1e-4  # measured: docs/design/structure.md#threads
# Free pages go back to the system this often, which takes at most 1/5000 of the time.
RETURN_S = 60.0
RETURN_TIMES = 5000
INBOX_LIMIT = 10  # messages queued for the main thread; see `Node.on_hangup`
KEPT_FREE_BYTES = 32 * 2**20  # between trims: a large answer's values, and the answer made of them
HELLO_S = 1.5  # for another node's answer; a dead host does not even refuse the connection
POLL_S = 0.05
# Begins a clean stop, and never counts as the second signal. Before the node has a handler for it,
# it ends the process, which has not opened its disk by then.
END_OF_INPUT = signal.SIGUSR1

log = structlog.get_logger("tiercluster.node")


class MainMessage(Enum):
    """A message to the main thread."""

    ENDED = "ended"
    RENEW_KEYS = "renew keys"


class StartError(Exception):
    """This node cannot start; the text says why and what to do."""


class WrongSettings(StartError):
    """This node can never start with these settings."""


class Dismissed(StartError):
    """The node must not join: it was removed, or its tier map was abandoned by the cluster."""


def run_node(
    settings: NodeSettings,
    announce: Callable[[bool], None],
    attend: Callable[[Node], None] | None = None,
) -> int:
    """Run one node in this process until it stops, as on SIGTERM or SIGINT.

    Args:
        settings: The node's settings.
        announce: Called once the node is ready, with whether it is a voter.
        attend: If given, called with the node before it starts. The caller must then handle signals
            and stop the node itself.

    Returns:
        The exit status: 0 after a clean stop, and 1 if a worker has failed.

    Raises:
        StartError: The node cannot start, or its cluster has rejected it (`Dismissed`).
    """
    share_one_heap()
    keep_free_pages(KEPT_FREE_BYTES)
    raise_limit()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.set_threshold(*GC_THRESHOLDS)
    log_to_stderr(settings.id if settings.shard_of else "")
    _log_memory(settings)
    node = Node(settings, lambda: ready())
    gc.freeze()  # with the node's tables, which may be long by the first young collections
    supervisor = Supervisor(os.environ, node.control.life)

    def ready() -> None:
        announce(settings.id in dict(node.control.view().map.raft_voters))
        supervisor.notify("READY=1")

    if attend is None:
        _handle_signals(node, supervisor)
    else:
        attend(node)
    accept_reloads()
    with node.inbox.woken_by_signals():
        node.start()  # a StartError leaves nothing to close
        supervisor.start()
        try:
            wait_for_end(node)
        finally:
            supervisor.end()
            node.close()
    finish = node.control.finish
    if finish.refusal:
        raise Dismissed(finish.refusal)
    return 0 if finish.ok else 1


def _log_memory(settings: NodeSettings) -> None:
    """Log what the memory limit means for this node. The first shard speaks for all."""
    budget = settings.memory
    if budget.size_bytes is None or settings.id != settings.key_name:
        return
    if shortage := budget.shortage:
        problem = shortage.describe(settings.id)
        log.warning("memory_limit_too_low", problem=problem, remedy=shortage.advice)
    else:
        log.info("memory_budget", for_buffers=short_size(budget.size_bytes))


def wait_for_end(node: Node) -> None:
    """Block the main thread until the node ends, reloading keys and freeing memory meanwhile."""
    pause_s = RETURN_S
    while True:
        match node.inbox.receive(pause_s):
            case MainMessage.ENDED:
                return
            case MainMessage.RENEW_KEYS:
                node.renew_keys()
            case None:
                pause_s = max(RETURN_S, RETURN_TIMES * return_free_pages())


def _handle_signals(node: Node, supervisor: Supervisor) -> None:
    """SIGTERM or SIGINT: the first stops cleanly, the second at once. SIGHUP reloads the keys."""

    def stop(number: int, frame: object) -> None:
        if node.control.is_stopping and number != END_OF_INPUT:
            os._exit(128 + number)
        supervisor.notify("STOPPING=1")
        node.stop()

    for number in (signal.SIGTERM, signal.SIGINT, END_OF_INPUT):
        signal.signal(number, stop)
    signal.signal(signal.SIGHUP, node.on_hangup)


class Node:
    """All workers of one node. StartError if they cannot be created."""

    def __init__(self, settings: NodeSettings, on_ready: Callable[[], None]) -> None:
        self._lock = _lock(settings.data)
        flags = settings.peers
        found = _examine(settings.data)
        missed_changes = _read_missed_changes(settings.data)
        settings, saved = _plan_start(settings, found)
        self._settings = settings
        keys = _load_keys(settings)
        _check_keys(settings, keys)
        link_keys = keys.for_links if keys else None
        _refuse_namesake(settings, saved.map, link_keys)
        if found.damage:
            log.warning("damage_found", what=found.damage)
        if not saved.map.members:
            forget(settings.data)
        process_id = uuid.uuid4().hex
        self.inbox: Inbox[MainMessage] = Inbox(INBOX_LIMIT)  # for the main thread
        self._saver = MapSaver(settings.data, settings.id, saved)
        self.control = ControlWorker(
            settings,
            process_id,
            tell_shard=lambda order: self._shard.orders.tell(order),
            make_consensus=lambda tell: _make_consensus(
                settings, flags, saved, process_id, keys, tell
            ),
            ask_statuses=lambda members: threading.Thread(
                target=self._ask_statuses, args=(members, link_keys), name="statuses", daemon=True
            ).start(),
            on_ready=on_ready,
            on_end=lambda: self.inbox.tell(MainMessage.ENDED),
            saved=saved,
            save=self._saver.save,
        )
        self._shard = ShardWorker(settings, process_id, self.control.report, keys, missed_changes)
        self._http = None
        if settings.http:
            from .http import HttpServer  # noqa: PLC0415 - slow to import, and few members have one

            control = self.control
            self._http = HttpServer(
                settings.http, control.view, keys, control.is_alive, settings.http_shows_names
            )

    def start(self) -> None:
        """Start all workers; StartError if the client port cannot be bound."""
        try:
            self._shard.bind()
        except zmq.ZMQError as error:
            raise StartError(f"cannot listen on {self._settings.listen}: {error}") from error
        except OSError as error:
            where = self._settings.direct or "a free port"
            raise StartError(f"cannot listen on {where}: {error}") from error
        self._shard.start()
        self._saver.start()
        self.control.consensus.start()
        self.control.start()
        if self._http is not None:
            self._http.start()

    def _ask_statuses(self, members: tuple[Member, ...], keys: CurveKeys | None) -> None:
        """Tell the control worker the statuses of those members that answer in time."""
        founded = self.control.view().map.founded
        statuses = {}
        for member in members:
            with suppress(TierclusterError, ValueError, zmq.ZMQError):
                answer = _request(
                    member.address, Kind.STATUS, StatusQuery(), keys, (member.id, founded)
                )
                statuses[member.id] = decode_status(answer)
        self.control.inbox.tell(StatusesHeard(statuses))

    def on_hangup(self, number: int, frame: object) -> None:
        """Handle SIGHUP: have the main thread reload the keys."""
        # A queued message is either RENEW_KEYS, which will read the newest keys, or ENDED.
        if not self.inbox:
            self.inbox.tell(MainMessage.RENEW_KEYS)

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
            log.error("keys_not_renewed", error=str(error))
            return
        if keys is None:
            return
        self._shard.orders.tell(UseKeys(keys))
        self.control.inbox.tell(UseKeys(keys))
        if self._http is not None:
            self._http.use_keys(keys)
        log.info(
            "keys_renewed",
            own=keys.own.public.decode(),
            shown=keys.server.public.decode(),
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


def _lock(data: Path) -> int:
    try:
        check_formats(data)  # before the file of the lock is created
        lock = lock_directory(data)
        record_formats(data)
    except BlockingIOError as error:
        text = f"another node is using --data {data}: give this node a separate directory"
        raise StartError(text) from error
    except OSError as error:
        raise _unusable_directory(data, error) from error
    return lock


def _unusable_directory(data: Path, error: OSError) -> StartError:
    return StartError(f"cannot use --data {data}: {error.strerror or error}")


def _make_consensus(
    settings: NodeSettings,
    flags: Voters,
    saved: MapState,
    process_id: str,
    keys: NodeKeys | None,
    tell: Callable[[ConsensusEvent[Any]], object],
) -> Consensus:
    def deliver(event: ConsensusEvent[Any]) -> None:
        tell(event)

    workers = RaftWorkers(settings, process_id, keys, deliver, flags)

    def make_feed(state: MapState, first: str) -> MapSubscriberWorker:
        return MapSubscriberWorker(settings.id, settings.join, deliver, workers.keys, state, first)

    first = _map_on_etcd(settings, deliver) if settings.map else workers.first()
    return Consensus(first, make_feed, workers, settings.id, saved)


def _map_on_etcd(
    settings: NodeSettings, deliver: Callable[[ConsensusEvent[Any]], None]
) -> MapOnEtcd:
    try:
        load_secrets(settings.map_secrets)
        location = EtcdLocation.parse(settings.map)
    except ValueError as error:
        raise WrongSettings(f"--map, --map-secrets: {error}") from error
    return MapOnEtcd(
        settings.id, location.name, EtcdClient(location, settings.map_secrets), deliver
    )


def _examine(data: Path) -> DataFound:
    """Read the data directory, after removing the Raft log of a start that founded no cluster."""
    found = examine(data)
    if found.saved.map.members:
        return found
    try:
        forget_unfounded(data)
    except OSError as error:
        raise _unusable_directory(data, error) from error
    return examine(data)


def _read_missed_changes(data: Path) -> bytes:
    try:
        return missed_changes_file.read_missed_changes(data)
    except OSError as error:
        path = data / missed_changes_file.NAME
        text = f"cannot read {path}: {error.strerror}; repair or delete that file"
        raise StartError(text) from error


def _plan_start(settings: NodeSettings, found: DataFound) -> Start:
    try:
        return plan_start(settings, found)
    except ValueError as error:
        raise StartError(str(error)) from error


def _check_keys(settings: NodeSettings, keys: NodeKeys | None) -> None:
    """Raise `WrongSettings` if the public key of another voter is missing."""
    known = dict(keys.nodes) if keys is not None else {}
    missing = [node for node, _ in settings.peers if node not in known]
    if keys is not None and missing:
        raise WrongSettings(
            f"{settings.credentials}/nodes/{missing[0]}.key, the public key of a voter, is missing"
        )


def _check_keeps_quorum(settings: NodeSettings, keys: NodeKeys, tier_map: TierMap) -> None:
    """Check that reloaded keys still admit a majority of the voters.

    A single voter's key may be revoked, as when its machine is stolen. That is only logged.

    Raises:
        WrongSettings: The keys of at least half of the voters are missing. This suggests an
            incomplete copy of the directory, and would end the quorum.
    """
    ids = [member.id for member in tier_map.voters] or [settings.id, *dict(settings.peers)]
    voters = set(map(first_member_of, ids))
    if missing := sorted(voters - dict(keys.nodes).keys()):
        if 2 * len(missing) >= len(voters):
            raise WrongSettings(
                f"{settings.credentials}/nodes has no .key of the voters {', '.join(missing)}, "
                "without which there is no quorum"
            )
        remedy = "replace these voters, or put their .key files back and send SIGHUP"
        log.warning("voters_shut_out", voters=missing, remedy=remedy)


def start_errors(settings: NodeSettings) -> Iterator[tuple[str, StartError]]:
    """Check a node's files without changing them, and yield the errors that a start would raise.

    Each error comes in a pair after its subject, such as "data" or "credentials".
    """
    try:
        check_formats(settings.data)
        settings = _plan_start(settings, examine(settings.data)).settings
    except StartError as error:
        yield "data", error
    except OSError as error:
        yield "data", _unusable_directory(settings.data, error)
    try:
        _check_keys(settings, _read_keys(settings))
    except StartError as error:
        yield "credentials", error
    try:
        if settings.map:
            load_secrets(settings.map_secrets)
    except ValueError as error:
        yield "etcd secrets", WrongSettings(f"--map-secrets: {error}")


def _read_keys(settings: NodeSettings) -> NodeKeys | None:
    if settings.credentials is None:
        return None
    try:
        return load_node_keys(settings.credentials, settings.key_name)
    except ValueError as error:
        raise WrongSettings(str(error)) from error


def _load_keys(settings: NodeSettings) -> NodeKeys | None:
    keys = _read_keys(settings)
    if keys is None or settings.credentials is None:
        return None
    if folders := [str(settings.credentials / folder) for folder in keys.old_folders]:
        remedy = "after `keygen --rotate finish`, delete these folders and send SIGHUP"
        log.warning("old_keys_still_accepted", folders=folders, remedy=remedy)
    return keys


def _refuse_namesake(settings: NodeSettings, saved: TierMap, keys: CurveKeys | None) -> None:
    """Raise `StartError` if another process is running with this node's id.

    The two would keep replacing each other in the map, or fork the cluster. A duplicate of a new
    voter is refused by the others' Raft workers instead.
    """
    if where := _namesake_in(saved, settings, keys):
        raise StartError(
            f"{settings.id} is already running at {where}, and {settings.data} is a copy of its "
            "directory: stop that node first, or give this one an empty --data and another --id"
        )
    seed = settings.joins_through.partition(",")[0]
    current = _ask(seed, keys)[1] if seed else TierMap()
    me = current.member(settings.id)
    if me and me.state is NodeState.UP and (where := _namesake_in(current, settings, keys)):
        raise StartError(
            f"{settings.id} is already running at {where}: stop that one first, or give this one "
            "another --id"
        )


def _namesake_in(tier_map: TierMap, settings: NodeSettings, keys: CurveKeys | None) -> str:
    """Return this node's address in the map if another process answers there with its id, or ""."""
    me = tier_map.member(settings.id)
    if me is None or me.address == settings.address:
        return ""
    node, other_map = _ask(me.address, keys)
    return me.address if (node, other_map.identity) == (me.id, tier_map.identity) else ""


def _ask(address: str, keys: CurveKeys | None) -> tuple[str, TierMap]:
    """Return the id and the tier map of the node at this address.

    Both are empty if it does not answer, because a failed check must not block the start.
    """
    with suppress(TierclusterError, ValueError):
        if isinstance(found := _request(address, Kind.HELLO, Hello(), keys), Welcome):
            return found.node, decode_map(found.map)
    return "", TierMap()


def _request(
    address: str, kind: Kind, fields: Fields, keys: CurveKeys | None, to: Recipient = ANY_MEMBER
) -> Result | None:
    """Send one request to the node at this address, and return its answer; None if none comes."""
    request = Request.plain(kind, 1, os.urandom(CLIENT_ID_BYTES), fields, to=to)
    context = new_context()
    until = monotonic() + HELLO_S
    is_sent = False
    link = Link(context, address, keys)
    try:
        while (now := monotonic()) < until and not link.failed_at:
            link.read_monitor(now)
            is_sent = is_sent or link.send(encode_request(request))
            reply = link.receive(now)
            if reply is not None and reply.rid == request.rid:
                return reply.fields
            wait_for([link], POLL_S)
        return None
    finally:
        link.close()
        context.term()
