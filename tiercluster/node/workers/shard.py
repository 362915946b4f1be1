"""The shard's thread, which serves requests: it owns the node's sockets and its cold process.

It waits until any of them is ready, and then runs one iteration of `node/shard/loop.py`, which
decides what is read and for how long. It also performs the I/O that the shard's core
asks for.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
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
from tiercluster.node.shard.core import ShardCore
from tiercluster.node.shard.events import ChannelArrived
from tiercluster.node.shard.loop import Receive, ShardLoop
from tiercluster.node.shard.outbound import drive
from tiercluster.platforms.clocks import boot_id
from tiercluster.platforms.heap import resident_bytes, return_holes
from tiercluster.tiermap import MAX_MEMBERS, TierMap

from .client_port import Admit, ClientPort
from .cold import ColdProcess
from .default_ports import is_reserved
from .direct_port import ID_BYTES, DirectPort
from .inbox import Inbox
from .memory_watch import MemoryWatch
from .missed_changes_file import save_missed_changes
from .peer_links import PeerLinks
from .poller import Poller
from .resources import direct_connection_limit

MAX_SOCKETS = 4 * MAX_MEMBERS  # a reconnecting link has several; ZeroMQ's default is 1,023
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
        admit: Admit | None = None,
    ) -> None:
        """Create the thread and its sockets, and launch the disk I/O process (the cold process).

        Args:
            settings: The node's settings.
            process_id: The id of this run of the node.
            tell_control: Sends a report to the control thread, without blocking.
            keys: The node's security keys, if it has any.
            missed_changes: The changes that the previous process could not write to its disk.
            admit: Asks the node to accept an application that was added after the keys were loaded.
        """
        self._settings = settings
        self._has_keys = keys is not None
        # With a memory limit, a tiny message (a trailer) tracks each large encrypted reply.
        self._needs_trailers = self._has_keys and settings.memory.size_bytes is not None
        self._credentials: Mapping[bytes, Credential] = {}
        self._tell_control = tell_control
        self._missed_changes = missed_changes
        self._had_missed_changes = bool(missed_changes)

        # The thread waits on one poller, for its sockets and for other threads' orders.
        self.orders: Inbox[ShardOrder] = Inbox(ORDERS_LIMIT)
        self._context: Context = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, MAX_SOCKETS)
        self._poller = poller = Poller()
        poller.register(self.orders)
        self._ready: dict[Any, int] = {}  # the poller's events in the current turn

        self._cold = ColdProcess(settings.cold_directory, poller, settings.data, settings.id)
        self._cold.launch()  # Joining the cluster waits for the cold process, so start it early.
        self.tell_cold = self._cold.tell

        # The core makes the decisions, without any I/O. The loop feeds it the requests from the
        # clients' ZeroMQ port, and carries out its actions.
        self._core = core = ShardCore(settings, process_id, monotonic())
        counters = core.reports.counters
        step = partial(drive, core, self)
        self._clients = ClientPort(settings, self._context, poller, keys, counters, admit)
        self._audit = AuditLog(structlog.get_logger("tiercluster.audit").info)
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

        # The connections to the other members.
        self._peers = PeerLinks(
            self._context,
            poller,
            node=settings.id,
            keys=keys,
            on_reply=loop.reply_received,
            on_bad_reply=partial(core.reports.count, "bad_replies"),
        )

        # A second port for clients, which uses plain TCP instead of ZeroMQ.
        self._direct = DirectPort(
            poller,
            serve=loop.frames_received,
            limit=direct_connection_limit(),
            counters=counters,
            answers=self._clients.unread_answers,
            keys=keys,
            memory=settings.memory,
            is_private=settings.is_private,
        )
        self._direct.on_arriving = loop.frames_arriving
        self._direct.on_channel = self._on_channel_arrived
        self._direct_port_number = 0  # set by `bind`
        self._offered_port = 0  # what clients are told: that number, or 0 while there is no room

        if keys is not None:
            self._use_rights(keys.restrictions)
            self._update_key_counters(keys)
            self.orders.tell(self._update_credentials(keys))
        self._thread = threading.Thread(target=self._run, name="shard", daemon=True)

    def bind(self, member_addresses: Iterable[str] = ()) -> None:
        """Bind the client and direct ports; raise `zmq.ZMQError` or `OSError` on failure.

        The default direct port is not used if it is among the ``member_addresses``.
        """
        self._clients.listener.bind()
        self._direct_port_number = self._bind_direct_port(member_addresses)
        self._offer_direct_port(self._direct_port_number)
        self._offer_channels()

    def _bind_direct_port(self, member_addresses: Iterable[str]) -> int:
        """Bind the configured direct port, or else the default one, or else any free port."""
        settings = self._settings
        if settings.direct:
            return self._direct.listen(settings.direct)

        default_port = settings.default_direct_port
        if default_port is not None and not is_reserved(default_port, member_addresses):
            with suppress(OSError):
                return self._direct.listen(settings.listen, default_port)

        port = self._direct.listen(settings.listen, port=0)
        if not settings.is_private:  # A private node has only local clients, and so no firewall.
            log.warning(
                "direct_port_moved",
                port=port,
                effect="the default direct port is not available; if a firewall blocks this one, "
                "clients are slower",
                remedy="choose a fixed port with --direct",
            )
        return port

    def start(self) -> None:
        self._thread.start()

    def join(self, timeout_s: float) -> None:
        self._thread.join(timeout_s)

    # --- the thread -------------------------------------------------------------------------------

    def _run(self) -> None:
        """Serve requests until stopped, then close everything and tell the control thread."""
        failure = None
        try:
            self._turn_until_stopped()
        except Exception as error:
            failure = f"{type(error).__name__}: {error}"
            log.critical(
                "shard worker ended",
                error=failure,
                remedy="please report this as a bug",
                exc_info=error,
            )
        finally:
            self._close()
            self.tell_control(ShardStopped(failure))

    def _turn_until_stopped(self) -> None:
        """Run the shard's event loop until it stops: wait for input or a timer, and handle that."""
        # Hot path: the loop below runs for every request, so it works with local names.
        core = self._core  # the shard's logic, which does no I/O
        loop = self._loop  # feeds events to the core, and carries out its actions
        cold_process = self._cold  # does the disk I/O
        direct_port = self._direct  # the plain TCP port for clients
        orders_fd = self.orders.fileno()  # readable when another thread has sent a message
        peer_sockets = self._peers.receivers.keys()  # a live view, which follows the connections
        client_socket = self._clients.socket
        connections = self._clients.connections
        connection_monitor = connections.monitor
        memory_watch = MemoryWatch(core.engine.store, resident_bytes, return_holes, monotonic)

        loop.start(boot_id(), is_cold_starting=True, missed_changes=self._missed_changes)
        self._missed_changes = b""  # Free their memory: they can be as large as the index.

        while not core.is_stopped:
            # Sleep until input arrives, or the earliest timer is due.
            wake_at = direct_port.due
            if memory_watch.due < wake_at:
                wake_at = memory_watch.due
            self._ready = ready = self._poller.wait(loop.pause_s(wake_at))

            if connection_monitor in ready or connections.has_unreported_events:
                self._count_connections()  # Clients have connected or disconnected.

            # Tell the loop which sources have input, so that it reads only those.
            has_worker_messages = orders_fd in ready or cold_process.descriptor in ready
            peer_receivers = () if peer_sockets.isdisjoint(ready) else self._ready_peer_receivers()
            client_receiver = self._clients.receive if client_socket in ready else None
            loop.turn(has_worker_messages, peer_receivers, client_receiver)

            if monotonic() >= memory_watch.due:
                memory_watch.turn()

    def _ready_peer_receivers(self) -> list[Receive]:
        """Return the functions that read from those peer sockets that are ready in this turn."""
        # Hot path: this runs for every replicated write, so it avoids a loop in Python.
        return list(filter(None, map(self._peers.receivers.get, self._ready)))

    def _on_channel_arrived(self, ticket_number: bytes, descriptor: int) -> None:
        """Give the core a new connection that will transfer a part of a large value."""
        drive(self._core, self, ChannelArrived(ticket_number, descriptor), monotonic())

    def _count_connections(self) -> None:
        """Recount the clients' connections, and offer the direct port only if there is room."""
        self._clients.count_connections(monotonic())

        # Clients over the limit must not get in through the direct port.
        is_full = bool(self._clients.connections.without_room)
        self._offer_direct_port(0 if is_full else self._direct_port_number)

    def _offer_direct_port(self, port: int) -> None:
        """Set the TCP port that new clients are told they may use instead of ZeroMQ; 0 for none.

        Without security keys, the reply to a client's handshake names the port. With keys,
        `_with_ticket` adds it together with an access token.
        """
        self._offered_port = port
        self._core.reports.direct_port = 0 if self._has_keys else port

    def _offer_channels(self) -> None:
        """Tell the core how clients can open the connections that carry parts of large values."""
        self._core.engine.parts.use_offer(self._direct.channel_offer(self._direct_port_number))

    def _close(self) -> None:
        """Flush the audit log, close all sockets, and stop the cold process."""
        self._audit.tick(math.inf)
        self._direct.close()
        self._peers.close()
        self._clients.close()
        self._context.term()
        self._cold.close(COLD_TIMEOUT_S)

    # --- the loop's `ShardShell` ------------------------------------------------------------------

    def worker_messages(self) -> Iterator[ShardOrder | ColdAnswer]:
        """Yield the waiting messages from the node's other threads and from its disk I/O process.

        Messages about reloaded security keys are handled here, because they concern the sockets.
        """
        if self.orders.fileno() in self._ready:
            self._poller.must_recheck_all = True  # Carrying out an order may use any socket.
            for order in self.orders.drain():
                match order:
                    case UseKeys(keys):
                        self._use_keys(keys)
                        yield self._update_credentials(keys)  # tells the core who is still allowed
                    case KeysNotRenewed():
                        self._core.reports.counters["credentials_not_reloaded"] = 1
                    case _:
                        yield order

        if self._cold.descriptor in self._ready:
            yield from self._cold.drain()

        self._clients.listener.rebind_if_needed()  # New keys may have left the port unbound.

    def _use_keys(self, keys: NodeKeys) -> None:
        """Apply reloaded security keys to both ports, the links to members, and the store."""
        self._clients.use_keys(keys)
        self._count_connections()  # The client port may have read connection events meanwhile.
        self._direct.use_keys(keys)
        self._offer_channels()
        self._peers.use_keys(keys)
        self._use_rights(keys.restrictions)
        self._update_key_counters(keys)

    def _update_credentials(self, keys: NodeKeys) -> UseCredentials:
        """Remember the new credentials, and return the order that gives them to the core."""
        previous_credentials = self._credentials
        self._credentials = keys.credentials
        return UseCredentials(Admitted(self._credentials, previous_credentials))

    def _use_rights(self, restrictions: Mapping[str, Rights]) -> None:
        can_invent_names = any(rights.can_invent_names for rights in restrictions.values())
        self._core.engine.store.use_rights(can_invent_names=can_invent_names)

    def _update_key_counters(self, keys: NodeKeys) -> None:
        """Show in the node's status that its keys are loaded, and how many old sets remain."""
        counters = self._core.reports.counters
        counters["old_credentials"] = len(keys.old_folders)
        counters["credentials_not_reloaded"] = 0

    def serve_tcp(self, now: float) -> None:
        """Give the direct port a turn, if it may have input or its timer is due."""
        ready = self._ready
        direct = self._direct
        # Hot path: skip the direct port in the common case that only the client port is ready.
        client_port_events = 1 if self._clients.socket in ready else 0
        if len(ready) > client_port_events or now >= direct.due:
            direct.turn(ready, now)

    def do_chores(self, now: float) -> None:
        """Do the periodic work: measure unread requests, and update the audit log."""
        self._poller.must_recheck_all = True  # rebinding a port also uses its socket
        for identity in self._clients.count_unread_requests(now):
            self._loop.frames_arriving(identity)
        self._audit.tick(now)

    def is_clogged(self, identity: bytes) -> bool:
        """Return whether a client has too many unread answers to be sent more."""
        if len(identity) == ID_BYTES:
            return self._direct.is_clogged(identity)
        return self._clients.unread_answers.is_clogged(identity)

    # --- the core's `Outbound` --------------------------------------------------------------------

    def tell_control(self, report: ShardReport) -> object:
        """Send a report to the control thread. At a stop, first save the missed changes."""
        if type(report) is StoreClosed and (report.missed_changes or self._had_missed_changes):
            # Blocking on the disk is acceptable here, because no request is waiting any more.
            report = save_missed_changes(self._settings, report)
        return self._tell_control(report)

    def reply(self, identity: bytes, reply: Reply) -> bool:
        """Send a reply to a client, and return False if it cannot be sent.

        Clients connect either through ZeroMQ or to the direct (plain TCP) port. The length of the
        connection's ``identity`` tells which.
        """
        is_direct_connection = len(identity) == ID_BYTES
        if is_direct_connection:
            return self._direct.reply(identity, encode_reply(reply))

        # The reply to a handshake also tells the client how to get into the direct port.
        if reply.kind is _HELLO and type(reply.fields) is Welcome:
            reply = self._with_ticket(identity, reply)

        # A large encrypted reply is followed by a tiny message, to track when it has been sent.
        trailer = None
        if self._needs_trailers and len(reply.body) >= RECEIPT_BYTES:
            trailer = _make_trailer(reply)

        now = reply.clock_ms / 1000  # The reply has the current time.
        return self._clients.send(identity, encode_reply(reply), now, trailer)

    def _with_ticket(self, identity: bytes, welcome: Reply) -> Reply:
        """Add a ticket for the direct port to a handshake's reply, if the client can have one."""
        client_key = self._clients.key_of(identity)
        if not client_key or not self._offered_port:
            return welcome

        ticket = self._direct.ticket(client_key, self._offered_port)
        if ticket is None:
            return welcome
        return replace(welcome, body=ticket.encode())

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool:
        return self._peers.send(node, kind, rid, version, fields, body)

    def link_peers(self, tier_map: TierMap) -> None:
        self._poller.must_recheck_all = True
        self._peers.use_map(tier_map)


def _make_trailer(reply: Reply) -> list[bytes]:
    """Encode a tiny message without effect, to send after a large encrypted reply.

    ZeroMQ cannot report when such a reply has left its memory, so the port tracks this instead.
    """
    request_id = 0  # It answers no request.
    notice = Reply(Kind.RECEIVING, request_id, reply.map_version, reply.clock_ms, Status.OK, Ack())
    return encode_reply(notice)
