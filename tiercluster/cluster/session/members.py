"""What a session knows of the members: its links to them, the newest tier map, and their outages.

`Members` opens links, greets each member, and keeps a subscription to the map at one that answers.
A member that answers at a seed is reached there, whatever address the map has for it: the seed may
be a tunnel, or a published port. Times are monotonic seconds, and the waits for an answer are those
on a LAN (`RoundTrip`).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from itertools import count
from operator import attrgetter

import zmq

from tiercluster.cluster.net.curve_keys import CurveKeys, renewed
from tiercluster.cluster.net.direct import ConnectDirect, offer_in
from tiercluster.cluster.net.link import Link
from tiercluster.cluster.net.pulse import Phase
from tiercluster.cluster.net.sockets import Context
from tiercluster.cluster.net.window import TARGET_S
from tiercluster.cluster.protocol.codec import encode_request
from tiercluster.cluster.protocol.messages import (
    Fields,
    Hello,
    Kind,
    MapUpdate,
    Reply,
    Request,
    Subscribe,
    Welcome,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.seeds import proxy_of
from tiercluster.common.addresses import is_loopback
from tiercluster.errors import DeadlineExceeded, ProtocolError, TierclusterError, Unavailable
from tiercluster.operations.operations import Patience
from tiercluster.tiermap import (
    Member,
    NodeState,
    TierMap,
    decode_delta,
    decode_map,
    patch,
    process_of,
)

from .attempt import (
    MAX_RESTARTS,
    MAX_SLOW_TRIES,
    MAX_STARVED_S,
    SILENCE_S,
    Attempt,
    Pace,
    lost_quorum_error,
)
from .operations import MapOp

RENEW_S = 2.0  # between renewals of the subscription to map changes
HURRIED_RENEW_S = 0.1  # replaces RENEW_S while an answer is overdue
ELSEWHERE_S = 0.5  # how often other members are asked for the map while one refuses calls
GREETING_S = 0.3  # an unanswered HELLO is repeated after this time
MAX_SEEDS_S = 0.25  # how long to wait for the other seeds after the first has answered
BEHIND_S = 1.0  # between greetings to a member whose map stays older than ours
SEARCH_S = 0.005  # between checks whether a name has resolved
KEYS_S = 5.0  # between checks of the key directory for new keys
KEYS_HURRIED_S = 0.1  # the same, when a member has rejected our key
OLD_KEYS_S = 0.3  # after new keys were read, a failure may still be that of the old ones
NO_CLUSTER = TierMap().identity  # reported by a member that has not caught up
# The most pending links in a search for a live node, counted for members and for seeds.
MAX_SPARE_LINKS = 8

PROBE_EVERY_S = 1.0
PROBE_S = 0.6  # a little longer than the pause between two attempts to connect
ANYBODY = ""  # instead of a node: the whole cluster
# How long a node must be unreachable before calls fail fast. The others may need this long to take
# over its keys.
NODE_TIMEOUT_S = 5.0

REMEDIES = (
    "list for each node an address that can be reached, such as a tunnel (`ssh -L`), or pass "
    'proxy="socks5://HOST:PORT" (--proxy, TIERCLUSTER_PROXY; `ssh -D` is such a proxy)'
)

_decoded = lru_cache(1)(decode_map)  # every member's welcome brings the same map


class DifferentClusters(Unavailable):
    """The node addresses that the user has given belong to more than one cluster."""


class Members:
    """A session's links to the cluster's members, and its subscription to the tier map.

    Attributes:
        feed: Holds the newest map.
        has_changed: Set when a connection or the map changes. The session clears it when it has
            reconsidered all waiting calls.
        last_rid: The id of the session's latest request.
        by_node: The link in use for each member id; a subset of ``links``.
        renew_at: When the subscription is to be renewed.
    """

    def __init__(
        self,
        context: Context,
        seeds: Iterable[str],
        keys: CurveKeys | None,
        client: bytes,
        router: Router | None,
        opened: Callable[[Link], None] | None,
        closing: Callable[[Link], None] | None,
        connect: ConnectDirect,
    ) -> None:
        """Set up the state, without connecting yet. `Session` describes the arguments."""
        self._context = context
        self._seeds = seeds
        self._keys = keys and renewed(keys)  # the client may be older than the last rotation
        self._keys_at = 0.0  # when the keys were last reloaded
        # Calls that began before this do not give up early, because their connections may have
        # failed only with the old keys.
        self._trusted_at = 0.0
        self._client = client
        self._opened = opened or _ignore
        self._closing = closing or _ignore
        self._connect_direct = connect
        self.feed = MapFeed(router)
        self.has_changed = True
        self.last_rid = 0
        self.links: dict[str, Link] = {}  # by address
        self.by_node: dict[str, Link] = {}
        self.routed: Router | None = None  # the router for which `by_node` was built
        self._dialled_in = 0  # the version of the last map that `route` has seen
        self._own: dict[int, Link] = {}  # our own pending requests: greetings, subscriptions
        # By link, the id and send time of the request that is measuring the round trip.
        self._sent_at: dict[Link, tuple[int, float]] = {}
        self._foreign_addresses: set[str] = set()  # addresses where another cluster answered last
        self._offers: dict[Link, TierMap] = {}  # the seeds' maps, until one of them is chosen
        self._choose_by = math.inf  # when to stop waiting for further seeds
        self._needed_by = math.inf  # when a waiting call has used half of its time
        self.conflict: TierclusterError | None = None  # the seeds are of different clusters
        self._subscribed: Link | None = None
        # The link of the last member to report on its quorum, if it reported none.
        self._without_quorum: Link | None = None
        self.renew_at = 0.0
        self._elsewhere_at = 0.0
        self._elsewhere_turn = 0

    def __iter__(self) -> Iterator[Link]:
        return iter(tuple(self.links.values()))

    # --- the state of links ---------------------------------------------------------------------

    def maintain(self, link: Link, now: float) -> None:
        """Process the link's monitor events, and greet the member (HELLO) if that is due.

        A member is greeted if it is newly connected, or had no map at the last greeting: it may
        turn out to belong to another cluster.
        """
        if link.read_monitor(now):
            self.has_changed = True
            self._reroute_if_alias(link)
            if link.is_key_refused:
                self._reload_keys(now, KEYS_HURRIED_S)
                self._greet_others(now)
            if not link.is_ready:  # our own requests there will not be answered
                self._own = {rid: k for rid, k in self._own.items() if k is not link}
        is_known = link.offset_ms is not None and link.cluster != NO_CLUSTER
        if self._subscribed is None and not link.is_up and link.is_searching:
            self.renew_by(now + SEARCH_S)
        if link.is_up and not is_known and now >= link.greeted_at + GREETING_S + link.path.slack_s:
            self._greet(link, now)

    def maintain_direct(self, link: Link, now: float) -> None:
        """Open, advance or close the link's direct TCP connection, as its state requires."""
        direct = link.direct
        if direct is None:
            if link.open_direct(self._connect_direct, self._client, now):
                self._opened(link)
            return
        if direct.is_ready:
            direct.proceed(now, link.path.slack_s)
            if direct.has_progressed(now):
                link.pulse.progressed(now)
        elif not direct.is_broken:
            direct.greet(now, link.path.slack_s)
        if direct.is_broken or not link.is_up or direct.offer != link.offer:
            self._closing(link)
            link.close_direct()
            self._opened(link)
            self.has_changed = True

    def watch_directs(self, now: float) -> None:
        """Prepare the direct connections for waiting, after all due requests were sent.

        This starts their silence timers, and has the caller poll exactly those sockets for writing
        that have unsent bytes.
        """
        for link in self.links.values():
            if (direct := link.direct) is None:
                continue
            direct.begin_wait(now)
            if direct.is_writing != direct.is_watched:
                self._closing(link)
                direct.is_watched = not direct.is_watched
                self._opened(link)

    def _reload_keys(self, now: float, period_s: float = KEYS_S) -> None:
        """Reconnect all links if the keys on disk were rotated. Pending requests are resent."""
        if self._keys is None or now < self._keys_at + period_s:
            return
        self._keys_at = now
        keys = renewed(self._keys)
        if keys is not self._keys:
            self._trusted_at = now + OLD_KEYS_S
            self._use_keys(keys)

    def _use_keys(self, keys: CurveKeys) -> None:
        self._keys = keys
        self.has_changed = True
        for link in self:
            link.use_keys(keys)

    def _greet_others(self, now: float) -> None:
        """Greet all connected members, to see whether they accept a key that one has rejected."""
        for link in self:
            if link.is_up and link not in self._own.values():
                self._greet(link, now)

    def pop_own(self, rid: int, now: float, waited_since: float = -math.inf) -> bool:
        """Mark request ``rid`` as answered; return False unless it is a greeting or map request.

        The reply also measures the round trip, unless it may have been delayed. That is so if a
        long message has been under way, or if the request was sent before ``waited_since``: the
        time since which replies were read promptly.
        """
        if (link := self._own.pop(rid, None)) is None:
            return False
        link.pulse.answered()
        timed, sent_at = self._sent_at.get(link, (0, now))
        if timed == rid and sent_at >= waited_since and link.pulse.progress_at < sent_at:
            link.measure(now - sent_at)
        return True

    def apply_map(self, link: Link, reply: Reply) -> None:
        """Apply the map of a reply, if it carries one; ProtocolError if the map cannot be read."""
        before = self.feed.router
        if isinstance(reply.fields, Welcome):
            link.offer = offer_in(reply.fields, reply.body, has_keys=self._keys is not None)
            link.limit_writes(reply.fields.unreserved_bytes)
            self._apply_welcome(link, reply.fields)
        elif isinstance(reply.fields, MapUpdate) and before is None:
            if reply.fields.base == 0:
                self._offer(link, _read_map(reply.fields.data))
        elif isinstance(reply.fields, MapUpdate):
            is_applied = self.feed.apply(reply.fields, reply.map_version)
            if not is_applied:
                self.ask_for_map(link)
        if self.feed.router is not before:
            self.has_changed = True

    def _apply_welcome(self, link: Link, welcome: Welcome) -> None:
        """Apply the tier map in a member's answer to a greeting.

        A map that does not continue ours is accepted only if none of our members is left. The whole
        cluster, not just this member, has then been recreated or restored from a backup.
        """
        tier_map = _read_map(welcome.map)
        link.node = welcome.node
        link.cluster = tier_map.identity
        self.has_changed = True
        self._reroute_if_alias(link)
        if self.feed.router is None:
            self._offer(link, tier_map)
            return
        if is_foreign := _is_other_history(welcome, tier_map, self.feed.router.tier_map):
            self._foreign_addresses.add(link.address)
            if not self._may_switch(link, tier_map):
                self._close(link)
                self.open_more()
                return
            self._foreign_addresses.clear()
        self._foreign_addresses.discard(link.address)
        self.feed.use(tier_map, another_cluster=is_foreign)
        self._check_node(link)

    def _may_switch(self, link: Link, tier_map: TierMap) -> bool:
        """Return whether to adopt an unrelated map, which requires that all our nodes are gone.

        A different cluster must also answer at an address that the user has given. Any other
        address comes from our old map, and may have been reassigned.
        """
        ours = self.feed.cluster
        if any(
            other.cluster == ours for other in self if other.address not in self._foreign_addresses
        ):
            return False
        is_named = tier_map.identity == ours or link.address in list(self._seeds)
        return is_named and all(map(self._is_gone, self._up_addresses()))

    def _check_node(self, link: Link) -> None:
        """Reconnect if another node answers than the one that the map has at this address."""
        there = {m.id for m in self._up() if m.address == link.address}
        if there and link.node not in there:
            link.reconnect_later(link.greeted_at)

    def limit_seed_wait(self, now: float, deadline: float) -> None:
        """Let a call spend at most half its time waiting for all initial addresses to answer.

        After that, the first tier map is chosen from the answers that have come.
        """
        earlier = self._needed_by if self._needed_by > now else math.inf
        self._needed_by = min(earlier, (now + deadline) / 2)

    def _offer(self, link: Link, tier_map: TierMap) -> None:
        link.cluster = tier_map.identity
        self._offers[link] = tier_map

    def _choose_cluster(self, now: float) -> None:
        """Adopt a first tier map once all initial addresses (seeds) have answered or timed out.

        If the seeds belong to different clusters, no map is adopted: clients that chose differently
        would miss each other's writes.
        """
        self._offers = {
            link: tier_map
            for link, tier_map in self._offers.items()
            if tier_map.members and link.cluster == tier_map.identity  # None after a disconnect
        }
        had_conflict, self.conflict = self.conflict, _conflict_among(self._offers)
        self.has_changed |= (had_conflict is None) != (self.conflict is None)
        if not self._offers or self.conflict is not None:
            self._choose_by = math.inf
            return
        self._choose_by = min(self._choose_by, now + MAX_SEEDS_S, self._needed_by)
        is_open = any(not (link.cluster or link.failed_at or link.refusal) for link in self)
        if is_open and now < self._choose_by:
            return
        offers, self._offers = self._offers, {}
        self.has_changed = True
        self._choose_by = math.inf
        self.renew_at = now
        self.feed.use(max(offers.values(), key=attrgetter("version")))
        for link in offers:
            self._check_node(link)
        if any(link.path.slack_s for link in offers):
            self.route()
            self.open_more()  # connect in parallel, as each connection takes six round trips

    @property
    def due(self) -> float:
        """When the map subscription must be renewed, or the wait for the first map ends."""
        return min(self.renew_at, self._choose_by)

    def note_behind(self, link: Link, now: float) -> None:
        """Greet a member with an older map again, to learn whether it lags or was rolled back."""
        if now >= link.greeted_at + BEHIND_S:
            self._greet(link, now)

    def _is_gone(self, address: str) -> bool:
        """Return whether nobody answers at a member's address, or another cluster does."""
        link = self.links.get(address)
        return address in self._foreign_addresses or (link is not None and link.failed_at > 0)

    # --- the map --------------------------------------------------------------------------------

    def send(self, link: Link, kind: Kind, fields: Fields) -> int:
        """Send a request without a deadline, over ZeroMQ. Returns its id; 0 if it was not sent."""
        self.last_rid += 1
        request = Request(
            kind,
            self.last_rid,
            self.feed.version,
            deadline_ms=0,
            client=self._client,
            retry=False,
            fields=fields,
        )
        return request.rid if link.send(encode_request(request)) else 0

    def _send_own(self, link: Link, kind: Kind, fields: Fields) -> int:
        """Send a HELLO or a map request, and remember that its reply belongs to no user's call.

        Return the request's id, or 0 if it was not sent.
        """
        if rid := self.send(link, kind, fields):
            self._own[rid] = link
        return rid

    def _greet(self, link: Link, now: float) -> None:
        if rid := self._send_own(link, Kind.HELLO, Hello()):
            link.greeted_at = now
            self._time(link, rid, now)

    def _time(self, link: Link, rid: int, now: float) -> None:
        """Measure the round trip with this request, unless an earlier one is being timed."""
        if self._sent_at.get(link, (0, now))[0] not in self._own:
            self._sent_at[link] = rid, now

    def ask_for_map(self, link: Link) -> None:
        """Ask this member for its newer map, unless a greeting or subscription is pending there.

        This does nothing before the first map is chosen, when every member seems to have a newer
        one.
        """
        if self.feed.router is not None and link not in self._own.values():
            self._send_own(link, Kind.SUBSCRIBE, Subscribe(self.feed.version))

    def note_quorum(self, link: Link, reply: Reply, now: float) -> None:
        """Record whether a node reports a lost quorum, and if so ask another node for the map."""
        if not isinstance(reply.fields, MapUpdate):
            return
        self._without_quorum = link if reply.fields.has_lost_quorum else None
        if reply.fields.has_lost_quorum:
            self.ask_others_for_map(link, now)

    def ask_others_for_map(self, refusing: Link, now: float) -> None:
        """Ask another member than ``refusing`` for the map, taking the members in rotation.

        A member that refuses calls or has no quorum may be partitioned, and so may the member that
        we subscribe to. Neither would then learn of the keys' new owners.
        """
        if now < self._elsewhere_at:
            return
        self._elsewhere_at = now + ELSEWHERE_S
        self._elsewhere_turn += 1
        others = [member.id for member in _spread(self._up()) if member.id != refusing.node]
        link = self._connect(others[self._elsewhere_turn % len(others)]) if others else None
        if link is not None and link.is_ready:  # else its welcome brings the map
            self.ask_for_map(link)

    def keep_subscription(self, now: float, is_awaited: Callable[[], bool]) -> None:
        """Keep a map subscription at a responsive member; renew sooner if a call needs a map."""
        self._reload_keys(now)
        if self._offers:
            self._choose_cluster(now)
        self.route()
        link = self._subscribed
        if link is None or not link.is_ready or _is_silent(link, now):
            link = self._live_link(now)
        elif now < self.renew_at:
            return
        if link is None:
            self._subscribed = None
            self.renew_at = now + GREETING_S
            self.open_more()
        elif rid := self._send_own(link, Kind.SUBSCRIBE, Subscribe(self.feed.version)):
            self._time(link, rid, now)
            link.silent_since = link.silent_since or now
            self._subscribed = link
            self.renew_at = now + (GREETING_S if is_awaited() else RENEW_S)

    def renew_by(self, at: float) -> None:
        """Renew the subscription, and so fetch the newest map, no later than this."""
        self.renew_at = min(self.renew_at, at)

    def _live_link(self, now: float) -> Link | None:
        links = [k for k in self.links.values() if k.is_ready and not _is_silent(k, now)]
        return links[0] if links else None

    def route(self) -> None:
        """Assign the links to the nodes of the newest map; close those that lead to no member."""
        router = self.feed.router
        if router is self.routed or router is None:
            return
        self.routed = router
        members = router.members
        known = self._dialled_in or router.version
        self._dialled_in = router.version
        for member in self._up():
            if member.since_version > known and member.address in self.links:
                self.links[member.address].redial()
        advertised = {m.id: self.links[m.address] for m in members if m.address in self.links}
        for node, link in advertised.items():
            link.expect(node)
        aliases = self._aliases({m.address for m in members})
        # The link that has answered first stays, because switching would resend requests.
        kept = {
            node: k for node, k in advertised.items() if k.is_ready and self.by_node.get(node) is k
        }
        self.by_node = advertised | {m.id: aliases[m.id] for m in members if m.id in aliases} | kept
        used = set(self.by_node.values())
        seeds = list(self._seeds)
        if any(link.is_ready for link in used):
            for link in self:
                if link not in used and (link.is_ready or link.address not in seeds):
                    self._close(link)

    def _aliases(self, advertised: set[str]) -> dict[str, Link]:
        """Return the links that reach members at user-given addresses which the map lacks.

        Such an address may be a tunnel. The result is keyed by member id.

        If several such links reach one member, the link already in use wins.
        """
        links = [self.links.get(seed) for seed in self._seeds if seed not in advertised]
        ours = [k for k in links if k is not None and k.is_ready and k.cluster == self.feed.cluster]
        ours.sort(key=lambda link: self.by_node.get(link.node) is link)
        return {link.node: link for link in ours}

    def _reroute_if_alias(self, link: Link) -> None:
        """Have links assigned to nodes anew, unless this link uses its node's address in the map.

        At any other address, such as a tunnel, a different node may answer after each reconnect.
        """
        router = self.feed.router
        member = router.tier_map.member(link.node) if router else None
        if member is None or member.address != link.address:
            self.routed = None

    # --- links ----------------------------------------------------------------------------------

    def _open(self, address: str) -> Link:
        try:
            link = Link(self._context, address, self._keys, proxy_of(self._seeds))
        except zmq.ZMQError as error:
            raise Unavailable(f"cannot connect to {address}: {error}") from None
        if far := [other.round_trip.smoothed_s for other in self if other.path.slack_s]:
            link.round_trip.guess(min(far))
        self.links[address] = link
        self._opened(link)
        return link

    def _close(self, link: Link) -> None:
        self._closing(link)
        link.close()
        self.links.pop(link.address, None)
        self._sent_at.pop(link, None)
        self.by_node = {node: k for node, k in self.by_node.items() if k is not link}
        self._own = {rid: k for rid, k in self._own.items() if k is not link}
        if self._subscribed is link:
            self._subscribed = None
        if self._without_quorum is link:
            self._without_quorum = None

    def open_more(self) -> None:
        """Connect to further members and seeds, in search of one that is alive."""
        advertised = [m.address for m in _spread(self._up()) if not self._is_aliased(m)]
        for addresses in (advertised, list(self._seeds)):
            tried = filter(None, map(self.links.get, addresses))
            spare = MAX_SPARE_LINKS - sum(not link.is_ready for link in tried)
            for address in addresses:
                if spare > 0 and address not in self.links:
                    self._open(address)
                    self.routed = None
                    spare -= 1

    def _is_aliased(self, member: Member) -> bool:
        link = self.by_node.get(member.id)
        return link is not None and link.is_ready and link.address != member.address

    def _addresses(self) -> list[str]:
        return [*self._up_addresses(), *self._seeds]

    def _up_addresses(self) -> list[str]:
        return [m.address for m in self._up()]

    def _up(self) -> list[Member]:
        router = self.feed.router
        members = router.tier_map.members if router else ()
        return [m for m in members if m.state is NodeState.UP]

    def reach(self, node: str) -> int | None:
        """Return a number identifying the current connection to a node; None if it is not ready.

        If there is no link to the node yet, this starts connecting.
        """
        link = self.by_node.get(node) or self._connect(node)
        return link.epoch if link is not None and link.is_ready else None

    def _connect(self, node: str) -> Link | None:
        router = self.feed.router
        members = router.members if router else ()
        member = next((m for m in members if m.id == node), None)
        if member is None or not member.address:
            return None
        link = self.links.get(member.address) or self._open(member.address)
        link.expect(node)
        self.by_node[node] = link
        return link

    def stop_forwarders(self) -> None:
        """Stop the proxy threads, for a caller that closes the sockets without calling `close`."""
        for link in self:
            if link.forwarder is not None:
                link.forwarder.stop_soon()

    def close(self) -> None:
        for link in self:
            self._close(link)

    # --- slow links -----------------------------------------------------------------------------

    @property
    def is_watched(self) -> bool:
        """Whether any link must be checked periodically (`Pulse.look`) to notice its progress."""
        return any(link.pulse.phase is not Phase.IDLE for link in self.links.values())

    def is_any_slow(self, now: float) -> bool:
        return any(link.path.slack_s or link.pulse.is_loaded(now) for link in self.links.values())

    def pace(self, attempt: Attempt) -> Pace:
        """Summarize the progress and the latency of the links that a call needs.

        If the call is waiting for a connection, every handshake counts as progress, because it is
        not known beforehand which member answers at a seed.
        """
        router = self.feed.router
        subcalls = attempt.subcalls
        if router is None or isinstance(attempt.operation, MapOp) or not subcalls:
            needed: list[Link | None] = [None, *self]
        else:
            needed = list(self._needed(attempt).values())
        ready = [link for link in needed if link is not None and link.is_ready]
        awaited = [link for link in self if not link.is_ready] if len(ready) < len(needed) else []
        times = [link.pulse.shaken_at for link in (*ready, *awaited)]
        quiet = [link.pulse.quiet_at for link in ready]
        if all(sub.restarts <= MAX_RESTARTS and sub.tries <= MAX_SLOW_TRIES for sub in subcalls):
            times += [link.pulse.progress_at for link in ready]
        if attempt.operation.patience is Patience.COSTLY:
            # A node that is short of CPU time also answers the greeting on a new connection late.
            heard = (link.pulse.heard_at for link in needed if link is not None and link.epoch)
            times += [min(at, attempt.told_at + MAX_STARVED_S) for at in heard]
        for number, at in (link.pulse.served for link in ready):
            if number <= attempt.number:  # the queue in front of this call has become shorter
                times.append(at)
                quiet.append(at + SILENCE_S + TARGET_S)
        return Pace(
            max(times, default=-math.inf),
            max(quiet, default=-math.inf),
            max([link.path.slack_s for link in (*ready, *awaited)], default=0.0),
        )

    # --- members that a call cannot reach -------------------------------------------------------

    def refusal(self, attempt: Attempt) -> TierclusterError | None:
        """Return a more specific error for a call that has timed out, or None.

        The error may be a refusal by a member that the call needs, a lost quorum, an unreachable
        address, or the reason why there is no map yet.
        """
        if self.feed.router is None:
            return _first_refusal(self) or self._no_map_error()
        links = self._needed(attempt).values()
        is_unanswered = any(link is None or not link.is_ready for link in links) or any(
            subcall.node is not None and not subcall.polls for subcall in attempt.subcalls
        )
        error = _first_refusal(filter(None, links)) or (
            self._no_quorum() if is_unanswered else None
        )
        if error is None and (remedies := self._remedies(links)):
            nodes = ", ".join(link.node for link in links if link is not None and not link.is_up)
            return DeadlineExceeded(f"could not connect in time to {nodes}{remedies}")
        return error

    def _remedies(self, links: Iterable[Link | None]) -> str:
        """Return advice for an error message if addresses from the map have never been reached."""
        seeds = list(self._seeds)
        unreached = [k.address for k in links if k and not k.epoch and k.address not in seeds]
        if not unreached:
            return ""
        where = ", ".join(unreached)
        if proxy := proxy_of(self._seeds):
            return f": the proxy at {proxy} has not reached {where}"
        return f". If {where} cannot be reached from here, {REMEDIES}"

    def _no_quorum(self) -> TierclusterError | None:
        """Return a NoQuorum error if a lost quorum prevents the failover of a silent member."""
        link = self._without_quorum
        router = self.feed.router
        if link is None or router is None or not link.is_ready:
            return None
        return lost_quorum_error(link.node, router.tier_map)

    def absent(self, attempt: Attempt) -> list[str]:
        """Return the members that the call needs if all of them are disconnected, or else [].

        The result is [ANYBODY] if no member at all is connected.
        """
        if not any(link.is_up for link in self.links.values()):
            return [ANYBODY]
        needed = self._needed(attempt)
        may_answer = any(link is None or link.is_up for link in needed.values())
        return [] if may_answer or isinstance(attempt.operation, MapOp) else sorted(needed)

    def _needed(self, attempt: Attempt) -> dict[str, Link | None]:
        router = self.feed.router
        if router is None:
            return {}
        nodes = {attempt.target(subcall, router) or "" for subcall in attempt.subcalls}
        return {node: self.by_node.get(node) for node in nodes}

    def all_failed_since(self, since: float) -> bool:
        """Return whether every known address has failed or refused since this time.

        If all addresses tried so far have failed but others remain, this connects to more.
        """
        if since < self._trusted_at or not all(_has_failed(k, since) for k in self.links.values()):
            return False
        if all(address in self.links for address in self._addresses()):
            return True
        self.open_more()
        return False

    @property
    def may_return(self) -> bool:
        """Whether the unreachable members may only be restarting, so that waiting is worthwhile.

        This is false if no member has ever answered, or if all refuse this client.
        """
        if self.feed.router is None:
            return False
        return any(link.refusal is None for link in self)

    def unreachable_error(self, absent: list[str]) -> TierclusterError:
        """Build the error for a call that gives up on these disconnected members."""
        if absent != [ANYBODY]:
            text = f"no connection to {', '.join(absent)}, which the map says is up"
            remedies = self._remedies(map(self.by_node.get, absent))
            return self._no_quorum() or Unavailable(text + remedies)
        if objecting := next((link for link in self if link.objection), None):
            text = f"the node at {objecting.address} responds, but {objecting.objection}"
            if self._is_all_loopback():
                text += ". If that is a tunnel, nothing may be listening at its far end"
            return _first_refusal(self) or Unavailable(text)
        where = ", ".join(self.links)
        return _first_refusal(self) or Unavailable(f"no member reachable at {where}{self._hint()}")

    def _hint(self) -> str:
        """Return advice to append to the error message when no address answers."""
        if proxy := proxy_of(self._seeds):
            errors = (link.forwarder.error for link in self if link.forwarder)
            return f" through the proxy at {proxy}: {max(errors, default='') or 'it hangs up'}"
        hint = " (list several addresses, in case one node is down)"
        hint = hint if self._has_only_one_address() else ""
        if self.feed.router is None and not self._is_all_loopback():
            hint += f". If the nodes are in another network, {REMEDIES}"
        return hint

    def _is_all_loopback(self) -> bool:
        return all(is_loopback(address.rpartition(":")[0].strip("[]")) for address in self.links)

    def _has_only_one_address(self) -> bool:
        """Whether the user gave one address, and no map has named others."""
        return self.feed.router is None and len(self._addresses()) == 1

    def _no_map_error(self) -> TierclusterError:
        answering = [link.address for link in self if link.is_ready]
        if answering:
            return DeadlineExceeded(
                f"reached {', '.join(answering)}, but the cluster has not formed yet: if this "
                "persists, a node's log says what it is waiting for"
            )
        return DeadlineExceeded(
            f"no response in time from {', '.join(self.links)}: the node may be busy or "
            "unreachable, or this may be its HTTP port instead of its client port"
            + ("" if self._is_all_loopback() else f". If it is in another network, {REMEDIES}")
        )


def _ignore(link: Link) -> None:
    pass


def _read_map(data: bytes) -> TierMap:
    try:
        return _decoded(data)
    except ValueError as error:
        raise ProtocolError(f"cannot decode the tier map: {error}") from None


def _is_other_history(welcome: Welcome, theirs: TierMap, ours: TierMap) -> bool:
    """Return whether a node's map is of another cluster, or of ours reset to an earlier state.

    ``welcome`` is the node's answer to our greeting, and ``theirs`` is the map in that answer.
    """
    if not theirs.cluster or theirs.identity != ours.identity:
        return bool(theirs.cluster)
    # A lower version alone only means that the member lags, or is still reading its log. But a
    # process that our map does not know can have joined only in a later version than ours.
    joined = theirs.member(welcome.node)
    known = ours.member(welcome.node)
    has_joined = joined is not None and joined.incarnation == welcome.incarnation
    is_new = known is None or known.process != process_of(welcome.incarnation)
    return has_joined and is_new and theirs.version <= ours.version


def _conflict_among(offers: dict[Link, TierMap]) -> TierclusterError | None:
    clusters = defaultdict[tuple[str, str], list[str]](list)
    for link, tier_map in offers.items():
        clusters[tier_map.identity].append(link.address)
    if len(clusters) < 2:
        return None
    parties = " and ".join(sorted(",".join(sorted(addresses)) for addresses in clusters.values()))
    return DifferentClusters(
        f"the addresses {parties} belong to different clusters: list the nodes of only one. If a "
        "node has lost its data and started a cluster of its own, empty its --data and start it "
        "with --join"
    )


def _spread(members: list[Member]) -> list[Member]:
    """Order the members so that zones and hosts alternate, because neighbours fail together."""
    for level in attrgetter("machine"), attrgetter("domain"):
        turns = defaultdict[str, Iterator[int]](count)
        turn_of = {member.id: next(turns[level(member)]) for member in members}
        members = sorted(members, key=lambda member: turn_of[member.id])
    return members


def _first_refusal(links: Iterable[Link]) -> TierclusterError | None:
    return next((link.refusal for link in links if link.refusal is not None), None)


def _is_silent(link: Link, now: float) -> bool:
    return bool(link.silent_since) and now - link.silent_since > SILENCE_S + link.path.slack_s


def _has_failed(link: Link, since: float) -> bool:
    return not link.is_ready and (link.failed_at >= since or link.refusal is not None)


class MapFeed:
    """A session's newest tier map, updated from newer snapshots and deltas of the same cluster."""

    __slots__ = ("cluster", "founded", "router", "version")

    def __init__(self, router: Router | None = None) -> None:
        self.router = router
        self.version = router.version if router else 0
        self.cluster = router.tier_map.identity if router else None
        self.founded = router.tier_map.founded if router else ""

    def apply(self, update: MapUpdate, version: int) -> bool:
        """Apply a snapshot or a delta.

        Returns:
            True if the map is now at ``version`` or newer; False if the caller must request a
            snapshot.

        Raises:
            ProtocolError: The update cannot be decoded.
        """
        if self.router is not None and version <= self.router.version:
            return True
        try:
            if update.base == 0:
                return self.use(decode_map(update.data))
            delta = decode_delta(update.data)
            if self.router is None or (delta.cluster, delta.founded) != self.cluster:
                return False
            if (delta.base_version, delta.base_digest) != (
                self.version,
                self.router.tier_map.digest,
            ):
                return False
            return self.use(patch(self.router.tier_map, delta))
        except ValueError as error:
            raise ProtocolError(f"cannot decode the tier map: {error}") from None

    def use(self, tier_map: TierMap, *, another_cluster: bool = False) -> bool:
        """Adopt the map if it is newer and of the same cluster, or if ``another_cluster`` is set.

        A map without members is ignored, because its node has not caught up.

        Returns:
            Whether our map is now at least as new as the given one.
        """
        if not tier_map.members:
            return False
        known = self.router
        if known is not None and not another_cluster:
            if tier_map.identity != known.tier_map.identity:
                return False
            if tier_map.version <= known.version:
                return True
        self.router = Router(tier_map)
        self.version = tier_map.version
        self.cluster = tier_map.identity
        self.founded = tier_map.founded
        return True


@dataclass(slots=True)
class _Outage:
    began: float
    probe_at: float = 0.0
    prober: int = 0  # the call that is waiting for the member


class Outages:
    """The members that one client's calls have found unreachable: a circuit breaker for each.

    Threads share it without a lock, as each step is atomic. ``current`` is empty while all is well.

        answers --a call waited for it in vain--> suspected --still so after NODE_TIMEOUT_S--> away
           ^                                                                                |
           +------------------- it answers a call, or it has reconnected -------------------+

    A call that needs a member that is away fails at once, unless it has `Patience.ALWAYS` or more.
    Reconnecting continues meanwhile, and every PROBE_EVERY_S one call waits for the member, up to
    PROBE_S. So clients that call rarely also notice its return.
    """

    def __init__(self) -> None:
        self.current: dict[str, _Outage] = {}

    def note(self, who: str, now: float) -> None:
        """Record that a call could not reach the member ``who``, and schedule the next probe."""
        outage = self.current.setdefault(who, _Outage(now))
        outage.probe_at = now + PROBE_EVERY_S
        outage.prober = 0

    def end(self, who: str) -> None:
        self.current.pop(who, None)

    def should_fail_fast(self, who: str, call: int, began: float, now: float) -> bool:
        """Return whether a call should fail at once, because ``who`` is known to be unreachable.

        Now and then one call, identified by the number ``call``, may wait briefly as a probe.
        """
        outage = self.current.get(who)
        timeout_s = 0.0 if who == ANYBODY else NODE_TIMEOUT_S
        if outage is None or began < outage.began + timeout_s:
            return False
        if outage.prober == call:
            return now >= began + PROBE_S
        if now < outage.probe_at:
            return True
        outage.prober = call
        outage.probe_at = now + PROBE_S + PROBE_EVERY_S
        return False
