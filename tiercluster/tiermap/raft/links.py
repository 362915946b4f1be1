"""The connections between Raft voters: handshakes, keep-alives, and dropping of stale messages.

A hello names the member that it is meant for, and any other member ignores it: addresses change
hands. A link is up once both sides know each other's session. Other messages count only
between the two sessions they were sent for, so those from or to another process are dropped.

A peer that speaks another version of the protocol gets no link. Nor does one of another cluster of
the same name: terms and indices of two logs say nothing about each other. Nor does one that counts
other voters: its majorities are not ours.

Session numbers only grow; they start from the wall clock. If a peer remembers a later session of
this member (its clock was set back), the member takes a still later one.

This is the transport that pysyncobj sees. It does no I/O itself: bytes leave through ``Wire``, and
the wire's owner passes in received bytes, with the sender that the wire has verified.
"""

from __future__ import annotations

import logging
import math
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Protocol

from pysyncobj.node import Node
from pysyncobj.transport import Transport

from tiercluster.common.codec import other_protocol
from tiercluster.tiermap import are_different_clusters

from .messages import Body, OtherRaftProtocol, PeerHello, Raft, decode, encode_hello, encode_raft

log = logging.getLogger(__name__)

UNHEARD_S = 1.0  # several hellos; a link that stays down for so long is dialled anew


class Wire(Protocol):
    """Carries bytes to peers; never blocks, and may lose them."""

    def send(self, peer: str, data: bytes) -> bool:
        """Send bytes to a peer. Return False if they are known not to arrive."""
        ...

    def reconnect(self, peer: str) -> None:
        """Resolve the peer's address again, because its messages may be reaching another node."""
        ...

    def on_advertised(self, peer: str, address: str) -> None:
        """Record the address that a peer has announced for itself."""
        ...


@dataclass(frozen=True, slots=True)
class OwnStatus:
    """This Raft member's term, log position and state hash, as sent in its keep-alive messages."""

    term: int
    last_index: int
    applied: int
    digest: str
    founded: str = ""


@dataclass(slots=True)
class _Peer:
    node: Node
    session: int = 0  # the newest that we know of; 0 if none
    is_up: bool = False
    heard_at: float = 0.0
    greeted_at: float = -math.inf  # its last hello, even one that did not echo our session
    dialled_at: float = math.inf  # while the link is down: since when, or the last new attempt
    is_mismatch_logged: bool = False  # a mismatch was logged since its last new session


class Links(Transport):  # type: ignore[misc]
    """The transport for pysyncobj, which keeps a logical connection to each other Raft voter.

    Messages from or to an earlier run of a member are dropped.

    The consensus object sets the four callbacks below before its first tick.
    """

    status: Callable[[], OwnStatus]
    on_hello: Callable[[str, PeerHello], None]
    on_new_session: Callable[[], None]
    on_successor: Callable[[str], None]

    def __init__(
        self,
        node_id: str,
        peers: frozenset[str],
        cluster: str,
        group: int,
        wire: Wire,
        clock: Callable[[], float],
        session: int,
        keep_warm_s: float,
        link_timeout_s: float,
        address: str = "",
    ) -> None:
        super().__init__(None, None, ())
        self._id = node_id
        self._cluster = cluster
        self._group = group
        self._voters = zlib.crc32(" ".join(sorted({node_id, *peers})).encode())
        self._address = address
        self._wire = wire
        self._clock = clock
        self._session = session
        self._keep_warm_s = keep_warm_s
        self._link_timeout_s = link_timeout_s
        self._peers = {peer: _Peer(Node(peer)) for peer in sorted(peers)}
        self._next_hello = clock()
        self.learner = ""  # gets answers to its hellos, and nothing else (raft_learner.py)
        self.refused = 0  # messages that were invalid, or not for us

    # --- called by the wire's owner ---------------------------------------------------------------

    def receive(self, sender: str, data: bytes) -> None:
        """Decode and handle a message from a peer whose identity the transport has verified.

        Invalid messages are counted and dropped. Only a failure of our own disk raises
        (JournalError).
        """
        peer = self._peers.get(sender)
        if peer is None and sender == self.learner and self._answer_learner(data):
            return
        message = None
        if peer is not None:
            try:
                message = decode(data)
            except OtherRaftProtocol as error:
                _log_other_protocol(peer, error.version)
            except ValueError as error:
                log.debug("from %s: %s", sender, error)
        if peer is None or message is None:
            self.refused += 1
        elif isinstance(message, PeerHello):
            self._on_hello(peer, message)
        else:
            self._on_raft(peer, message)

    @property
    def linked(self) -> tuple[str, ...]:
        """The ids of the Raft peers to which this member is currently connected."""
        return tuple(node for node, peer in self._peers.items() if peer.is_up)

    def tick(self) -> None:
        """Send keep-alive messages when they are due, and mark silent peers as disconnected."""
        now = self._clock()
        for peer in self._peers.values():
            if peer.is_up and now - peer.heard_at > self._link_timeout_s:
                self._mark_down(peer)
            if not peer.is_up:
                self._redial_if_due(peer, now)
        if now >= self._next_hello:
            are_up = all(peer.is_up for peer in self._peers.values())
            self._next_hello = now + (self._link_timeout_s / 2 if are_up else self._keep_warm_s)
            for peer in self._peers.values():
                self._send_hello(peer)

    # --- called by pysyncobj ----------------------------------------------------------------------

    @property
    def ready(self) -> bool:
        return True

    def send(self, node: Node, message: Body) -> bool:
        peer = self._peers.get(node.id)
        if peer is None or not peer.is_up:
            return False
        if self._wire.send(node.id, encode_raft(self._session, peer.session, message)):
            return True
        self._mark_down(peer)
        return False

    def destroy(self) -> None:
        """Do nothing: the wire is closed by the code that opened it."""

    # --- sessions ---------------------------------------------------------------------------------

    def _on_hello(self, peer: _Peer, hello: PeerHello) -> None:
        if (hello.cluster, hello.sender, hello.to) != (self._cluster, peer.node.id, self._id):
            self.refused += 1
            return
        if are_different_clusters(hello.founded, self.status().founded):
            self._refuse(peer, "it belongs to another cluster of this name")
            return
        if hello.address:
            self._wire.on_advertised(peer.node.id, hello.address)
        if hello.group != self._group:
            self._on_other_group(peer, hello.group)
            return
        if hello.voters != self._voters:
            self._refuse(
                peer,
                "it has a different set of voters; give all nodes the same --peer, or add --join",
            )
            return
        peer.greeted_at = self._clock()
        if hello.session < peer.session:
            self._send_hello(peer)  # so that a peer whose clock was set back learns of it
            return
        if hello.echo > self._session:
            self._renew_session(hello.echo + 1)
        is_new = hello.session > peer.session
        if is_new:
            self._mark_down(peer)
            peer.session = hello.session
            peer.is_mismatch_logged = False
        if hello.echo == self._session:
            self._mark_up(peer)
            self.on_hello(peer.node.id, hello)
        if is_new or hello.echo != self._session:
            self._send_hello(peer)

    def _answer_learner(self, data: bytes) -> bool:
        try:
            hello = decode(data)
        except ValueError:
            return False
        if not isinstance(hello, PeerHello) or hello.to != self._id:
            return False
        answer = replace(hello, cluster=self._cluster, sender=self._id, group=self._group)
        answer = replace(answer, session=self._session, echo=hello.session, address=self._address)
        self._wire.send(self.learner, encode_hello(replace(answer, to=self.learner)))
        return True

    def _refuse(self, peer: _Peer, why: str) -> None:
        """Disconnect an incompatible peer, so that its Raft messages are ignored; log why, once."""
        self.refused += 1
        self._mark_down(peer)
        peer.session = 0
        if not peer.is_mismatch_logged:
            peer.is_mismatch_logged = True
            log.error("no link to %s: %s", peer.node.id, why)

    def _on_other_group(self, peer: _Peer, group: int) -> None:
        """Handle a handshake from a peer with an older or newer set of voters, without connecting.

        A peer with an older set is sent our handshake, from which it learns that it is behind.
        """
        if group < self._group:
            self._send_hello(peer)
            return
        self.on_successor(peer.node.id)
        if not peer.is_mismatch_logged:
            peer.is_mismatch_logged = True
            log.warning(
                "%s has a newer set of voters. If this node's disk is new, start it with "
                "--join and the address of any member",
                peer.node.id,
            )

    def _on_raft(self, peer: _Peer, message: Raft) -> None:
        if message.session != peer.session or message.to_session != self._session:
            self.refused += 1
            return
        self._mark_up(peer)  # it was sent to our session, so the peer knows it
        self._onMessageReceived(peer.node, message.body)

    def _renew_session(self, session: int) -> None:
        self._session = session
        for peer in self._peers.values():
            self._mark_down(peer)
            self._send_hello(peer)
        self.on_new_session()

    def _mark_up(self, peer: _Peer) -> None:
        peer.heard_at = self._clock()
        peer.dialled_at = math.inf
        if not peer.is_up:
            peer.is_up = True
            self._onNodeConnected(peer.node)

    def _redial_if_due(self, peer: _Peer, now: float) -> None:
        """Reconnect to a peer whose link stays down, because another node may have its address.

        That node sends no answer. Nor need we hear from the peer, whose messages may go astray too.
        """
        peer.dialled_at = min(peer.dialled_at, now)
        if now - peer.dialled_at > UNHEARD_S:
            peer.dialled_at = now
            self._wire.reconnect(peer.node.id)

    def _mark_down(self, peer: _Peer) -> None:
        if peer.is_up:
            peer.is_up = False
            self._next_hello = min(self._next_hello, self._clock() + self._keep_warm_s)
            self._onNodeDisconnected(peer.node)

    def _send_hello(self, peer: _Peer) -> None:
        # The echo tells the peer that we hear it, so it must end when we no longer do:
        # 1. The peer's connection moves to a node that has taken our old address.
        # 2. Our hellos still reach the peer. If they echoed its session, it would think that the
        #    link is up, and never dial us again.
        is_heard = peer.is_up or self._clock() - peer.greeted_at <= self._link_timeout_s
        status = self.status()
        hello = PeerHello(
            cluster=self._cluster,
            sender=self._id,
            session=self._session,
            echo=peer.session if is_heard else 0,
            term=status.term,
            last_index=status.last_index,
            applied=status.applied,
            digest=status.digest,
            group=self._group,
            founded=status.founded,
            voters=self._voters,
            address=self._address,
            to=peer.node.id,
        )
        self._wire.send(peer.node.id, encode_hello(hello))


def _log_other_protocol(peer: _Peer, version: int) -> None:
    """Log a version mismatch, but only once: the peer says hello several times a second."""
    if not peer.is_mismatch_logged:
        peer.is_mismatch_logged = True
        log.error("no link: %s", other_protocol(peer.node.id, version, "this node"))
