"""Keeps a link to each other Raft voter, by exchanging hellos (handshakes and keep-alives).

Each side has a session number, which rises when it restarts. A hello gives the sender's session,
and *echoes* the receiver's. The link is up once each side has seen its own number echoed.

A hello names the member that it is meant for, and any other member ignores it: addresses change
hands. Other messages count only between the two sessions they were sent for, so those from or to
another process are dropped.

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
    cluster_id: str = ""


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
    on_newer_voters: Callable[[str], None]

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

        # What this member says about itself in each hello.
        self._id = node_id
        self._cluster = cluster
        self._group = group  # the number of its set of voters
        self._voters_checksum = zlib.crc32(" ".join(sorted({node_id, *peers})).encode())
        self._address = address
        self._session = session  # a number that rises each time that this member restarts

        self._wire = wire
        self._clock = clock
        self._keep_warm_s = keep_warm_s  # the time between hellos while a link is down
        self._link_timeout_s = link_timeout_s

        self._peers = {peer: _Peer(Node(peer)) for peer in sorted(peers)}
        self._next_hello = clock()
        self.learner = ""  # the id of a future voter, which may test its connection to us
        self.refused = 0  # counts the messages that were invalid, or not for us

    # --- called by the wire's owner ---------------------------------------------------------------

    def receive(self, sender: str, data: bytes) -> None:
        """Decode and handle a message from a peer whose identity the transport has verified.

        Invalid messages are counted and dropped. Only a failure of our own disk raises
        (JournalError).
        """
        peer = self._peers.get(sender)
        if peer is None:
            # The sender is not a voter. Only a future voter that tests its connection is answered.
            is_answered = sender == self.learner and self._answer_learner(data)
            if not is_answered:
                self.refused += 1
            return

        message = _decode_or_log(peer, data)
        if message is None:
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
        """Mark silent peers as disconnected, and send keep-alive messages when they are due."""
        now = self._clock()
        for peer in self._peers.values():
            if peer.is_up and now - peer.heard_at > self._link_timeout_s:
                self._mark_down(peer)
            if not peer.is_up:
                self._redial_if_due(peer, now)

        # Send hellos often while any link is down, and otherwise only to keep the links alive.
        if now >= self._next_hello:
            are_all_up = all(peer.is_up for peer in self._peers.values())
            interval_s = self._link_timeout_s / 2 if are_all_up else self._keep_warm_s
            self._next_hello = now + interval_s
            for peer in self._peers.values():
                self._send_hello(peer)

    # --- called by pysyncobj ----------------------------------------------------------------------

    @property
    def ready(self) -> bool:
        return True

    def send(self, node: Node, message: Body) -> bool:
        """Send a Raft message to a peer. Return False if it is known not to arrive."""
        peer = self._peers.get(node.id)
        if peer is None or not peer.is_up:
            return False

        is_sent = self._wire.send(node.id, encode_raft(self._session, peer.session, message))
        if not is_sent:
            self._mark_down(peer)
        return is_sent

    def destroy(self) -> None:
        """Do nothing: the wire is closed by the code that opened it."""

    # --- sessions ---------------------------------------------------------------------------------

    def _on_hello(self, peer: _Peer, hello: PeerHello) -> None:
        """Handle a peer's handshake or keep-alive, if the peer has the same cluster and voters."""
        is_addressed_correctly = hello.sender == peer.node.id and hello.to == self._id
        if hello.cluster != self._cluster or not is_addressed_correctly:
            self.refused += 1
            return
        if are_different_clusters(hello.cluster_id, self.status().cluster_id):
            self._refuse_peer(
                peer, "that node belongs to a different cluster that has the same name"
            )
            return

        if hello.address:
            self._wire.on_advertised(peer.node.id, hello.address)

        # Each change of the voters has a number (the group). Both that and their ids must match.
        if hello.group != self._group:
            self._on_other_group(peer, hello.group)
        elif hello.voters != self._voters_checksum:
            self._refuse_peer(
                peer,
                "it has a different set of voters; give all nodes the same --peer, or add --join",
            )
        else:
            self._update_sessions(peer, hello)

    def _update_sessions(self, peer: _Peer, hello: PeerHello) -> None:
        """Carry out the handshake with a peer, in which each side confirms the other's session.

        Each run of a member has a session number, which rises when it restarts. A hello has the
        sender's number, and echoes the receiver's. The link is up once we see our own number
        echoed.
        """
        peer.greeted_at = self._clock()

        # The numbers start from the wall clock, so a clock that was set back makes one too low.
        is_peers_number_too_low = hello.session < peer.session
        if is_peers_number_too_low:
            self._send_hello(peer)  # Our echo of its old number tells the peer to go higher.
            return
        is_our_number_too_low = hello.echo > self._session
        if is_our_number_too_low:
            self._renew_session(hello.echo + 1)

        has_peer_restarted = hello.session > peer.session
        if has_peer_restarted:
            self._mark_down(peer)
            peer.session = hello.session
            peer.is_mismatch_logged = False

        has_peer_confirmed_us = hello.echo == self._session
        if has_peer_confirmed_us:
            self._mark_up(peer)
            self.on_hello(peer.node.id, hello)

        # Answer at once if the handshake is not yet complete on the peer's side.
        if has_peer_restarted or not has_peer_confirmed_us:
            self._send_hello(peer)

    def _answer_learner(self, data: bytes) -> bool:
        """Answer a hello from a future voter, which is testing its connection to us.

        Returns:
            False if the data is not a hello that is meant for this member.
        """
        try:
            hello = decode(data)
        except ValueError:
            return False
        if not isinstance(hello, PeerHello) or hello.to != self._id:
            return False

        # Answer with a hello of our own. Echoing the sender's session shows that we have heard it.
        answer = replace(
            hello,
            cluster=self._cluster,
            sender=self._id,
            to=self.learner,
            group=self._group,
            session=self._session,
            echo=hello.session,
            address=self._address,
        )
        self._wire.send(self.learner, encode_hello(answer))
        return True

    def _refuse_peer(self, peer: _Peer, why: str) -> None:
        """Disconnect an incompatible peer, so that its Raft messages are ignored; log why, once."""
        self.refused += 1
        self._mark_down(peer)
        peer.session = 0
        if not peer.is_mismatch_logged:
            peer.is_mismatch_logged = True
            log.error("cannot connect to the voter %s: %s", peer.node.id, why)

    def _on_other_group(self, peer: _Peer, group: int) -> None:
        """Handle a hello from a peer that has a different set of voters, and so gets no link.

        ``group`` is the number of the peer's set of voters. Later sets have higher numbers.
        """
        is_peer_outdated = group < self._group
        if is_peer_outdated:
            self._send_hello(peer)  # From our hello, the peer learns that it is behind.
            return

        self.on_newer_voters(peer.node.id)
        if not peer.is_mismatch_logged:
            peer.is_mismatch_logged = True
            log.warning(
                "%s has a newer set of voters, so this node has no Raft link to it. If this "
                "node's disk is new, start this node with --join and the address of any member",
                peer.node.id,
            )

    def _on_raft(self, peer: _Peer, message: Raft) -> None:
        """Pass a Raft message to pysyncobj, unless either side has restarted since it was sent."""
        if message.session != peer.session or message.to_session != self._session:
            self.refused += 1
            return
        self._mark_up(peer)  # it was sent to our session, so the peer knows it
        self._onMessageReceived(peer.node, message.body)

    def _renew_session(self, session: int) -> None:
        """Switch to a higher session number, and start the handshake with every peer again."""
        self._session = session
        for peer in self._peers.values():
            self._mark_down(peer)
            self._send_hello(peer)
        self.on_new_session()

    def _mark_up(self, peer: _Peer) -> None:
        """Record that the peer was just heard, and tell pysyncobj if its link was down."""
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
        """Tell pysyncobj that the peer's link is down, and send the next hellos sooner."""
        if peer.is_up:
            peer.is_up = False
            self._next_hello = min(self._next_hello, self._clock() + self._keep_warm_s)
            self._onNodeDisconnected(peer.node)

    def _send_hello(self, peer: _Peer) -> None:
        """Send a peer our handshake, which also serves as a keep-alive."""
        # We confirm that we hear the peer by echoing its session number. Stop that if it has gone
        # silent. Its messages may be going to another node that has taken our old address, and as
        # long as we echoed, it would never reconnect.
        is_peer_heard = peer.is_up or self._clock() - peer.greeted_at <= self._link_timeout_s
        echo = peer.session if is_peer_heard else 0

        status = self.status()
        hello = PeerHello(
            cluster=self._cluster,
            sender=self._id,
            session=self._session,
            echo=echo,
            term=status.term,
            last_index=status.last_index,
            applied=status.applied,
            digest=status.digest,
            group=self._group,
            cluster_id=status.cluster_id,
            voters=self._voters_checksum,
            address=self._address,
            to=peer.node.id,
        )
        self._wire.send(peer.node.id, encode_hello(hello))


def _decode_or_log(peer: _Peer, data: bytes) -> PeerHello | Raft | None:
    """Decode a peer's message. If it is invalid, log why and return None."""
    try:
        return decode(data)
    except OtherRaftProtocol as error:
        # Log a version mismatch only once: the peer says hello several times a second.
        if not peer.is_mismatch_logged:
            peer.is_mismatch_logged = True
            log.error(
                "cannot connect to another voter: %s",
                other_protocol(peer.node.id, error.version, "this node"),
            )
    except ValueError as error:
        log.debug("from %s: %s", peer.node.id, error)
    return None
