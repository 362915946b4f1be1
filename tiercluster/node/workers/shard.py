"""The thread that serves requests: it owns the node's sockets and its disk I/O child process.

It waits until any of them is ready, and then runs one iteration of `node/shard/loop.py`, which
decides what is read and for how long. It also performs the I/O that the request logic (the core)
asks for.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import structlog
import zmq

from tiercluster.cluster.net.sockets import Context
from tiercluster.cluster.protocol.codec import encode_reply
from tiercluster.cluster.protocol.messages import Ack, Fields, Kind, Reply, Status, Welcome
from tiercluster.common.clock import monotonic
from tiercluster.node.access.admitted import Admitted
from tiercluster.node.access.audit import AuditLog
from tiercluster.node.access.backpressure import RECEIPT_BYTES
from tiercluster.node.access.check import AccessCheck, Credential
from tiercluster.node.access.rights import Rights
from tiercluster.node.access.security import NodeKeys
from tiercluster.node.common.cold_messages import ColdAnswer
from tiercluster.node.common.messages import (
    KeysNotRenewed,
    ShardOrder,
    ShardReport,
    ShardStopped,
    StoreClosed,
    UseCredentials,
    UseKeys,
)
from tiercluster.node.settings import NodeSettings
from tiercluster.node.shard.core import ShardCore, drive
from tiercluster.node.shard.events import ChannelArrived
from tiercluster.node.shard.loop import Receive, ShardLoop
from tiercluster.platforms.clocks import boot_id
from tiercluster.platforms.heap import resident_bytes, return_holes
from tiercluster.tiermap import MAX_MEMBERS, TierMap

from .client_port import ClientPort
from .cold import ColdProcess
from .direct_port import ID_BYTES, DirectPort
from .inbox import Inbox
from .memory_watch import MemoryWatch
from .missed_changes_file import save_missed_changes
from .peer_links import PeerLinks
from .poller import Poller
from .resources import tcp_places

SOCKETS = 4 * MAX_MEMBERS  # a link has several while it reconnects; ZeroMQ's default is 1,023
ORDERS_LIMIT = 10_000
COLD_TIMEOUT_S = 1.0  # for the cold process to end with the node
_HELLO = Kind.HELLO

log = structlog.get_logger("tiercluster.shard")


class ShardWorker:
    """The thread that serves a node's requests.

    It sends reports to the control thread through ``tell_control``, which must not block.
    """

    def __init__(
        self,
        settings: NodeSettings,
        process_id: str,
        tell_control: Callable[[ShardReport], object],
        keys: NodeKeys | None = None,
        missed_changes: bytes = b"",
    ) -> None:
        self._settings = settings
        self._has_keys = keys is not None
        self._needs_trailers = self._has_keys and settings.memory.size_bytes is not None
        self._tell_control = tell_control
        self._missed_changes = missed_changes
        self._had_missed_changes = bool(missed_changes)
        self.orders: Inbox[ShardOrder] = Inbox(ORDERS_LIMIT)
        self._context: Context = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, SOCKETS)
        self._poller = poller = Poller()
        poller.register(self.orders)
        self._ready: dict[Any, int] = {}  # in this turn
        self._cold = ColdProcess(settings.cold_directory, poller, settings.data, settings.id)
        self._cold.launch()  # the join waits for it, so let it load while the rest is set up
        self.tell_cold = self._cold.tell
        self._core = core = ShardCore(settings, process_id, monotonic())
        counters = core.reports.counters
        step = partial(drive, core, self)
        self._clients = ClientPort(settings, self._context, poller, keys, counters)
        self._audit = AuditLog(structlog.get_logger("tiercluster.audit").info)
        self._credentials: Mapping[bytes, Credential] = {}
        access = AccessCheck(self._audit, core.engine.denials)
        self._loop = loop = ShardLoop(
            core=core,
            step=step,
            shell=self,
            unread=self._clients.unread_answers,
            clock=monotonic,
            wall_clock=time.time,
            access=access,
            memory=settings.memory,
        )
        self._clients.on_request = loop.frames_received
        count_bad_reply = partial(core.reports.count, "bad_replies")
        self._peers = PeerLinks(
            self._context, poller, settings.id, keys, loop.reply_received, count_bad_reply
        )
        self._direct = DirectPort(
            poller,
            serve=loop.frames_received,
            limit=tcp_places(),
            counters=counters,
            answers=self._clients.unread_answers,
            keys=keys,
            memory=settings.memory,
        )
        self._direct.on_arriving = loop.frames_arriving
        self._direct.on_channel = lambda *args: step(ChannelArrived(*args), monotonic())
        self._direct_port = 0  # its number
        self._offered_port = 0  # the same, or 0 while it is not offered
        if keys is not None:
            self._use_rights(keys.restrictions)
            self._report_keys(keys)
            self.orders.tell(self._admit(keys))
        self._thread = threading.Thread(target=self._run, name="shard", daemon=True)

    def bind(self) -> None:
        """Bind the ports; zmq.ZMQError or OSError if that fails."""
        self._clients.listener.bind()
        direct = self._direct
        settings = self._settings
        self._direct_port = (
            direct.listen(settings.direct) if settings.direct else direct.listen(settings.listen, 0)
        )
        self._offer(self._direct_port)
        self._offer_channels()

    def start(self) -> None:
        self._thread.start()

    def join(self, timeout_s: float) -> None:
        self._thread.join(timeout_s)

    # --- the thread -------------------------------------------------------------------------------

    def _run(self) -> None:
        failure = None
        try:
            self._turn_until_stopped()
        except Exception as error:
            failure = f"{type(error).__name__}: {error}"
            log.critical("shard worker ended", error=failure, exc_info=error)
        finally:
            self._close()
            self.tell_control(ShardStopped(failure))

    def _turn_until_stopped(self) -> None:
        core = self._core
        loop = self._loop
        cold = self._cold
        direct = self._direct
        orders = self.orders.fileno()
        links = self._peers.receivers.keys()
        router = self._clients.socket
        monitor = self._clients.connections.monitor
        memory = MemoryWatch(core.engine.store, resident_bytes, return_holes, monotonic)
        loop.start(boot_id(), is_cold_starting=True, missed_changes=self._missed_changes)
        self._missed_changes = b""  # they are as large as the index
        while not core.is_stopped:
            due = direct.due
            if memory.due < due:
                due = memory.due
            self._ready = ready = self._poller.wait(loop.pause_s(due))
            if monitor in ready:
                self._count_connections()
            loop.turn(
                orders in ready or cold.descriptor in ready,
                () if links.isdisjoint(ready) else self._ready_peers(),
                self._clients.receive if router in ready else None,
            )
            if monotonic() >= memory.due:
                memory.turn()

    def _ready_peers(self) -> list[Receive]:
        return list(filter(None, map(self._peers.receivers.get, self._ready)))

    def _count_connections(self) -> None:
        self._clients.count_connections(monotonic())
        # Clients over the limit must not get in through the direct port.
        is_full = self._clients.connections.without_room
        self._offer(0 if is_full else self._direct_port)

    def _offer(self, port: int) -> None:
        """Set the TCP port that new clients are told they may use instead of ZeroMQ; 0 for none.

        Without security keys, the reply to a client's handshake names the port. With keys,
        `_with_ticket` adds it together with an access token.
        """
        self._offered_port = port
        self._core.reports.direct_port = 0 if self._has_keys else port

    def _offer_channels(self) -> None:
        self._core.engine.parts.use_offer(self._direct.channel_offer(self._direct_port))

    def _close(self) -> None:
        self._audit.tick(math.inf)
        self._direct.close()
        self._peers.close()
        self._clients.close()
        self._context.term()
        self._cold.close(COLD_TIMEOUT_S)

    # --- the loop's `ShardShell` ------------------------------------------------------------------

    def worker_messages(self) -> Iterator[ShardOrder | ColdAnswer]:
        """Yield the waiting messages from the node's other threads and from its disk I/O process.

        Messages with reloaded security keys are applied to the ports here, and are not passed on as
        they are.
        """
        if self.orders.fileno() in self._ready:
            self._poller.has_used_zmq = True
            for order in self.orders.drain():
                match order:
                    case UseKeys(keys):
                        self._use_keys(keys)
                        yield self._admit(keys)
                    case KeysNotRenewed():
                        self._core.reports.counters["credentials_not_reloaded"] = 1
                    case _:
                        yield order
        if self._cold.descriptor in self._ready:
            yield from self._cold.drain()
        self._clients.listener.mend()  # if new keys have left the port unbound

    def _use_keys(self, keys: NodeKeys) -> None:
        self._clients.use_keys(keys)
        self._count_connections()  # the port may have read its monitor
        self._direct.use_keys(keys)
        self._offer_channels()
        self._peers.use_keys(keys)
        self._use_rights(keys.restrictions)
        self._report_keys(keys)

    def _admit(self, keys: NodeKeys) -> UseCredentials:
        before = self._credentials
        self._credentials = keys.credentials
        return UseCredentials(Admitted(self._credentials, before))

    def _use_rights(self, restrictions: Mapping[str, Rights]) -> None:
        can_invent_names = any(rights.can_invent_names for rights in restrictions.values())
        self._core.engine.store.use_rights(can_invent_names=can_invent_names)

    def _report_keys(self, keys: NodeKeys) -> None:
        counters = self._core.reports.counters
        counters["old_credentials"] = len(keys.old_folders)
        counters["credentials_not_reloaded"] = 0

    def serve_tcp(self, now: float) -> None:
        ready = self._ready
        direct = self._direct
        others = len(ready) - (self._clients.socket in ready)
        if others or now >= direct.due:
            direct.turn(ready, now)

    def do_chores(self, now: float) -> None:
        self._poller.has_used_zmq = True  # rebinding a port also uses its socket
        for identity in self._clients.count_unread_requests(now):
            self._loop.frames_arriving(identity)
        self._audit.tick(now)

    def is_clogged(self, identity: bytes) -> bool:
        if len(identity) == ID_BYTES:
            return self._direct.is_clogged(identity)
        return self._clients.unread_answers.is_clogged(identity)

    # --- the core's `Outbound` --------------------------------------------------------------------

    def tell_control(self, report: ShardReport) -> object:
        if type(report) is StoreClosed and (report.missed_changes or self._had_missed_changes):
            report = save_missed_changes(self._settings, report)  # no request waits any more
        return self._tell_control(report)

    def reply(self, identity: bytes, reply: Reply) -> bool:
        if len(identity) == ID_BYTES:
            return self._direct.reply(identity, encode_reply(reply))
        if reply.kind is _HELLO and type(reply.fields) is Welcome:
            reply = self._with_ticket(identity, reply)
        trailer = None
        if self._needs_trailers and len(reply.body) >= RECEIPT_BYTES:
            notice = Reply(Kind.RECEIVING, 0, reply.map_version, reply.clock_ms, Status.OK, Ack())
            trailer = encode_reply(notice)
        return self._clients.send(identity, encode_reply(reply), reply.clock_ms / 1000, trailer)

    def _with_ticket(self, identity: bytes, welcome: Reply) -> Reply:
        key = self._clients.key_of(identity)
        port = self._offered_port
        ticket = self._direct.ticket(key, port) if key and port else None
        return replace(welcome, body=ticket.encode()) if ticket else welcome

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool:
        return self._peers.send(node, kind, rid, version, fields, body)

    def link_peers(self, tier_map: TierMap) -> None:
        self._poller.has_used_zmq = True
        self._peers.use_map(tier_map)
