"""Keeps a session connected to the cluster's members, and tells why one cannot be reached.

A *seed* is a node address that the user has given. `Members` opens links, greets each member with a
HELLO request, and keeps a subscription to the map at a member that answers.
A member that answers at a seed is reached there, whatever address the map has for it: the seed may
be a tunnel, or a published port. Times are monotonic seconds, and the waits for an answer are those
on a LAN (`RoundTrip`).
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from operator import attrgetter
from typing import NamedTuple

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
from tiercluster.errors import (
    DeadlineExceeded,
    ErrorCause,
    ProtocolError,
    TierclusterError,
    Unavailable,
    with_cause,
)
from tiercluster.tiermap import (
    Member,
    NodeState,
    TierMap,
    decode_map,
    process_of,
)

from .attempt import (
    MAX_RESTARTS,
    MAX_SLOW_TRIES,
    SILENCE_S,
    Attempt,
    Pace,
    lost_quorum_error,
)
from .map_feed import MapFeed
from .operations import MapOp
from .outages import ANYBODY

RENEW_S = 2.0  # between renewals of the subscription to map changes
HURRIED_RENEW_S = 0.1  # replaces RENEW_S while an answer is overdue
ASK_OTHERS_INTERVAL_S = 0.5  # how often other members are asked for the map while one refuses calls
GREETING_S = 0.3  # an unanswered HELLO is repeated after this time
MAX_SEEDS_S = 0.25  # how long to wait for the other seeds after the first has answered
LAGGING_GREETING_INTERVAL_S = 1.0  # between greetings to a member whose map stays older than ours
SEARCH_S = 0.005  # between checks whether a name has resolved
KEYS_S = 5.0  # between checks of the key directory for new keys
KEYS_HURRIED_S = 0.1  # the same, when a member has rejected our key
OLD_KEYS_S = 0.3  # after new keys were read, a failure may still be that of the old ones
NO_CLUSTER = TierMap().identity  # reported by a member that has not caught up
# The most pending links in a search for a live node, counted for members and for seeds.
MAX_SPARE_LINKS = 8


REMEDIES = (
    "list for each node an address that can be reached, such as a tunnel (`ssh -L`), or pass "
    'proxy="socks5://HOST:PORT" (--proxy, TIERCLUSTER_PROXY; `ssh -D` is such a proxy)'
)

_decode_map_cached = lru_cache(1)(decode_map)  # every member's welcome brings the same map


class DifferentClusters(Unavailable):
    """The node addresses that the user has given belong to more than one cluster."""


class _TimedRequest(NamedTuple):
    """A request whose reply will measure a link's round-trip time."""

    rid: int
    sent_at: float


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
        self._keys_loaded_at = 0.0  # when the keys were last reloaded
        # Calls that began before this do not give up early, because their connections may have
        # failed only with the old keys.
        self._failures_count_from = 0.0
        self._client = client
        self._on_opened = opened or _ignore
        self._on_closing = closing or _ignore
        self._connect_direct = connect

        self.feed = MapFeed(router)
        self.has_changed = True
        self.last_rid = 0
        self.links: dict[str, Link] = {}  # by address
        self.by_node: dict[str, Link] = {}
        self.routed: Router | None = None  # the router for which `by_node` was built
        self._routed_version = 0  # the version of the last map that `route` has seen
        self._internal_requests: dict[int, Link] = {}  # unanswered greetings and map requests
        self._timed_requests: dict[Link, _TimedRequest] = {}

        # Choosing a cluster.
        self._foreign_addresses: set[str] = set()  # addresses where another cluster answered last
        self._seed_maps: dict[Link, TierMap] = {}  # the seeds' maps, until one of them is chosen
        self._seed_wait_ends_at = math.inf  # when to stop waiting for further seeds
        self._map_needed_by = math.inf  # when a waiting call has used half of its time
        self.conflict: TierclusterError | None = None  # the seeds are of different clusters

        # The subscription to the map.
        self._subscribed: Link | None = None
        # The link of the last member to report on its quorum, if it reported none.
        self._without_quorum: Link | None = None
        self.renew_at = 0.0
        self._ask_others_at = 0.0
        self._ask_others_count = 0

    def __iter__(self) -> Iterator[Link]:
        return iter(tuple(self.links.values()))

    # --- the state of links ---------------------------------------------------------------------

    def maintain(self, link: Link, now: float) -> None:
        """Process the link's connection events, and greet the member (HELLO) if that is due.

        A member is greeted if it is newly connected, or had no map at the last greeting: it may
        turn out to belong to another cluster.
        """
        if link.read_monitor(now):
            self.has_changed = True
            self._reroute_if_alias(link)
            if link.is_key_refused:
                self._reload_keys(now, KEYS_HURRIED_S)
                self._greet_others(now)
            if not link.is_ready:
                self._forget_internal_requests(link)

        if self._subscribed is None and not link.is_up and link.is_searching:
            self.renew_by(now + SEARCH_S)  # Check soon whether the host name has resolved.

        # The answer to a greeting tells us the member's clock offset and its cluster.
        is_identified = link.offset_ms is not None and link.cluster != NO_CLUSTER
        needs_greeting = link.is_up and not is_identified
        if needs_greeting and not _was_greeted_within(link, GREETING_S + link.path.slack_s, now):
            self._greet(link, now)

    def _forget_internal_requests(self, lost_link: Link) -> None:
        """Stop waiting for replies to the greetings and map requests sent on a lost link."""
        self._internal_requests = {
            rid: link for rid, link in self._internal_requests.items() if link is not lost_link
        }

    def maintain_direct(self, link: Link, now: float) -> None:
        """Open, advance or close the link's direct TCP connection, as its state requires."""
        direct = link.direct
        if direct is None:
            if link.open_direct(self._connect_direct, self._client, now):
                self._on_opened(link)
            return

        if direct.is_ready:
            direct.proceed(now, link.path.slack_s)
            if direct.has_progressed(now):
                link.pulse.note_progress(now)
        elif not direct.is_broken:
            direct.greet(now, link.path.slack_s)

        if direct.is_broken or not link.is_up or direct.offer != link.offer:
            # The callbacks let an event loop update the set of sockets that it polls.
            self._on_closing(link)
            link.close_direct()
            self._on_opened(link)
            self.has_changed = True

    def prepare_direct_connections(self, now: float) -> None:
        """Start timing the replies on the direct TCP connections, and update how they are polled.

        The session calls this after it has sent all due requests, just before it waits.
        """
        for link in self.links.values():
            direct = link.direct
            if direct is None:
                continue

            direct.begin_wait(now)

            # An event loop must wake up for a writable socket only while there are bytes to send.
            # It looks at `is_watched` when a socket is registered, so a change means registering
            # the link's sockets again. The two callbacks do that; no connection is closed.
            needs_write_events = direct.is_writing
            gets_write_events = direct.is_watched
            if needs_write_events != gets_write_events:
                self._on_closing(link)
                direct.is_watched = not gets_write_events
                self._on_opened(link)

    def _reload_keys(self, now: float, period_s: float = KEYS_S) -> None:
        """Reconnect all links if the keys on disk were rotated. Pending requests are resent."""
        if self._keys is None or now < self._keys_loaded_at + period_s:
            return
        self._keys_loaded_at = now
        keys = renewed(self._keys)
        if keys is not self._keys:
            self._failures_count_from = now + OLD_KEYS_S
            self._keys = keys
            self.has_changed = True
            for link in self:
                link.use_keys(keys)

    def _greet_others(self, now: float) -> None:
        """Greet all connected members, to see whether they accept a key that one has rejected."""
        for link in self:
            if link.is_up and link not in self._internal_requests.values():
                self._greet(link, now)

    def pop_internal_request(self, rid: int, now: float, waited_since: float = -math.inf) -> bool:
        """Mark request ``rid`` as answered; return False unless it is a greeting or map request.

        The reply also measures the connection's round-trip time, unless something else may have
        delayed it. ``waited_since`` is the time since which the caller has been reading replies
        without a pause.
        """
        link = self._internal_requests.pop(rid, None)
        if link is None:
            return False
        link.pulse.answered()

        timed = self._timed_requests.get(link)
        if timed is not None and timed.rid == rid:
            was_read_promptly = timed.sent_at >= waited_since
            # `progress_at` is when a long message was last seen in transit on this connection.
            was_link_free = link.pulse.progress_at < timed.sent_at
            if was_read_promptly and was_link_free:
                link.measure(now - timed.sent_at)
        return True

    def apply_map(self, link: Link, reply: Reply) -> None:
        """Apply the tier map in a reply, if it carries one.

        Raises:
            ProtocolError: The map cannot be decoded.
        """
        old_router = self.feed.router
        fields = reply.fields

        if isinstance(fields, Welcome):
            link.offer = offer_in(fields, reply.body, has_keys=self._keys is not None)
            link.limit_writes(fields.unreserved_bytes)
            self._apply_welcome(link, fields)
        elif isinstance(fields, MapUpdate) and old_router is None:
            is_snapshot = fields.base == 0  # A delta is useless without an earlier map.
            if is_snapshot:
                self._note_seed_map(link, _read_map(fields.data))
        elif isinstance(fields, MapUpdate):
            is_applied = self.feed.apply(fields, reply.map_version)
            if not is_applied:
                self.ask_for_map(link)

        if self.feed.router is not old_router:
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
            self._note_seed_map(link, tier_map)
            return

        is_foreign = _is_other_history(welcome, tier_map, self.feed.router.tier_map)
        if is_foreign:
            self._foreign_addresses.add(link.address)
            if not self._may_switch_cluster(link, tier_map):
                self._close(link)
                self.open_more()
                return
            self._foreign_addresses.clear()

        self._foreign_addresses.discard(link.address)
        self.feed.use(tier_map, another_cluster=is_foreign)
        self._reconnect_if_wrong_node(link)

    def _may_switch_cluster(self, link: Link, tier_map: TierMap) -> bool:
        """Return whether to adopt an unrelated map, which requires that all our nodes are gone.

        A different cluster must also answer at an address that the user has given. Any other
        address comes from our old map, and may have been reassigned.
        """
        our_cluster = self.feed.cluster
        is_our_cluster_connected = any(
            other.cluster == our_cluster and other.address not in self._foreign_addresses
            for other in self
        )
        if is_our_cluster_connected:
            return False

        is_different_cluster = tier_map.identity != our_cluster
        if is_different_cluster and link.address not in list(self._seeds):
            return False
        return all(self._is_gone(address) for address in self._up_addresses())

    def _reconnect_if_wrong_node(self, link: Link) -> None:
        """Reconnect if the node that answers is not the one that the map has at this address."""
        expected_nodes = {
            member.id for member in self._up_members() if member.address == link.address
        }
        if expected_nodes and link.node not in expected_nodes:
            link.reconnect_later(link.greeted_at)

    def limit_seed_wait(self, now: float, deadline: float) -> None:
        """Let a call spend at most half its time waiting for all initial addresses to answer.

        After that, the first tier map is chosen from the answers that have come.
        """
        halfway_to_deadline = (now + deadline) / 2
        if self._map_needed_by > now:  # An earlier call may need the map even sooner.
            self._map_needed_by = min(self._map_needed_by, halfway_to_deadline)
        else:
            self._map_needed_by = halfway_to_deadline

    def _note_seed_map(self, link: Link, tier_map: TierMap) -> None:
        """Keep a seed's map as a candidate for the session's first map."""
        link.cluster = tier_map.identity
        self._seed_maps[link] = tier_map

    def _choose_cluster(self, now: float) -> None:
        """Adopt a first tier map once all initial addresses (seeds) have answered or timed out.

        If the seeds belong to different clusters, no map is adopted: clients that chose differently
        would miss each other's writes.
        """
        # Drop empty maps, and those of seeds that have disconnected, which resets `link.cluster`.
        self._seed_maps = {
            link: tier_map
            for link, tier_map in self._seed_maps.items()
            if tier_map.members and link.cluster == tier_map.identity
        }

        had_conflict = self.conflict is not None
        self.conflict = _conflict_among(self._seed_maps)
        has_conflict = self.conflict is not None
        if has_conflict != had_conflict:
            self.has_changed = True
        if has_conflict or not self._seed_maps:
            self._seed_wait_ends_at = math.inf
            return

        self._seed_wait_ends_at = min(
            self._seed_wait_ends_at, now + MAX_SEEDS_S, self._map_needed_by
        )
        have_all_responded = all(link.cluster or link.failed_at or link.refusal for link in self)
        if not have_all_responded and now < self._seed_wait_ends_at:
            return

        # The wait is over. The newest of the seeds' maps becomes the session's first map.
        maps_by_link = self._seed_maps
        self._seed_maps = {}
        self.has_changed = True
        self._seed_wait_ends_at = math.inf
        self.renew_at = now

        newest_map = max(maps_by_link.values(), key=attrgetter("version"))
        self.feed.use(newest_map)
        for link in maps_by_link:
            self._reconnect_if_wrong_node(link)

        is_cluster_distant = any(link.path.slack_s for link in maps_by_link)
        if is_cluster_distant:
            # Connect to the members in parallel, because each connection takes six round trips.
            self.route()
            self.open_more()

    @property
    def next_timer_at(self) -> float:
        """When the map subscription must be renewed, or the wait for the first map ends."""
        return min(self.renew_at, self._seed_wait_ends_at)

    def note_older_map(self, link: Link, now: float) -> None:
        """Greet a member with an older map again, to learn whether it lags or was rolled back."""
        if not _was_greeted_within(link, LAGGING_GREETING_INTERVAL_S, now):
            self._greet(link, now)

    def _is_gone(self, address: str) -> bool:
        """Return whether nobody answers at a member's address, or another cluster does."""
        link = self.links.get(address)
        return address in self._foreign_addresses or (
            link is not None and link.failed_at is not None
        )

    # --- the map --------------------------------------------------------------------------------

    def send(self, link: Link, kind: Kind, fields: Fields) -> int:
        """Send a request without a deadline over ZeroMQ, and return its id, or 0 if that fails."""
        self.last_rid += 1
        request = Request(
            kind=kind,
            rid=self.last_rid,
            map_version=self.feed.version,
            deadline_ms=0,
            client=self._client,
            retry=False,
            fields=fields,
        )
        return request.rid if link.send(encode_request(request)) else 0

    def _send_internal(self, link: Link, kind: Kind, fields: Fields) -> int:
        """Send a HELLO or a map request, and remember that its reply belongs to no user's call.

        Return the request's id, or 0 if it was not sent.
        """
        rid = self.send(link, kind, fields)
        if rid:
            self._internal_requests[rid] = link
        return rid

    def _greet(self, link: Link, now: float) -> None:
        """Send a HELLO, to which the member replies with its identity and its map."""
        rid = self._send_internal(link, Kind.HELLO, Hello())
        if rid:
            link.greeted_at = now
            self._time_round_trip(link, rid, now)

    def _time_round_trip(self, link: Link, rid: int, now: float) -> None:
        """Measure the round trip with this request, unless an earlier one is being timed."""
        timed = self._timed_requests.get(link)
        if timed is None or timed.rid not in self._internal_requests:
            self._timed_requests[link] = _TimedRequest(rid, sent_at=now)

    def ask_for_map(self, link: Link) -> None:
        """Ask this member for its newer map, unless a greeting or subscription is pending there.

        This does nothing before the first map is chosen, when every member seems to have a newer
        one.
        """
        if self.feed.router is not None and link not in self._internal_requests.values():
            self._send_internal(link, Kind.SUBSCRIBE, Subscribe(self.feed.version))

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
        if now < self._ask_others_at:
            return
        self._ask_others_at = now + ASK_OTHERS_INTERVAL_S
        self._ask_others_count += 1

        members = _interleave_by_location(self._up_members())
        other_nodes = [member.id for member in members if member.id != refusing.node]
        if not other_nodes:
            return

        next_node = other_nodes[self._ask_others_count % len(other_nodes)]
        link = self._connect(next_node)
        # A link that is still connecting gets the map anyway, in the reply to its greeting.
        if link is not None and link.is_ready:
            self.ask_for_map(link)

    def keep_subscription(self, now: float, is_awaited: Callable[[], bool]) -> None:
        """Renew the subscription to the map when due, or move it if its member stops responding.

        ``is_awaited`` returns whether a call is waiting for a map, which makes renewals frequent.
        """
        self._reload_keys(now)
        if self._seed_maps:
            self._choose_cluster(now)
        self.route()

        link = self._subscribed
        if link is None or not link.is_ready or _is_silent(link, now):
            link = self._find_responsive_link(now)
        elif now < self.renew_at:
            return

        if link is None:  # No member responds, so try further addresses.
            self._subscribed = None
            self.renew_at = now + GREETING_S
            self.open_more()
            return

        rid = self._send_internal(link, Kind.SUBSCRIBE, Subscribe(self.feed.version))
        if rid:
            self._time_round_trip(link, rid, now)
            link.silent_since = link.silent_since or now
            self._subscribed = link
            renew_after_s = GREETING_S if is_awaited() else RENEW_S
            self.renew_at = now + renew_after_s

    def renew_by(self, at: float) -> None:
        """Renew the subscription, and so fetch the newest map, no later than this."""
        self.renew_at = min(self.renew_at, at)

    def _find_responsive_link(self, now: float) -> Link | None:
        """Return a link that is ready and has no overdue reply, or None if there is none."""
        for link in self.links.values():
            if link.is_ready and not _is_silent(link, now):
                return link
        return None

    def route(self) -> None:
        """Assign the links to the nodes of the newest map; close those that lead to no member."""
        router = self.feed.router
        if router is self.routed or router is None:
            return

        self.routed = router

        # Retry the connections to members that have come up since the previous map.
        previous_version = self._routed_version or router.version
        self._routed_version = router.version
        for member in self._up_members():
            if member.since_version > previous_version and member.address in self.links:
                self.links[member.address].redial()

        self._assign_links(router)

        # Once a member is connected, close the links that serve no member. Links to seeds that have
        # not answered yet stay open.
        used_links = set(self.by_node.values())
        seeds = list(self._seeds)
        if not any(link.is_ready for link in used_links):
            return
        for link in self:
            is_unanswered_seed = not link.is_ready and link.address in seeds
            if link not in used_links and not is_unanswered_seed:
                self._close(link)

    def _assign_links(self, router: Router) -> None:
        """Choose the link for each member, which may be reachable at more than one address."""
        members = router.members
        advertised_links = {
            member.id: self.links[member.address]
            for member in members
            if member.address in self.links
        }
        for node, link in advertised_links.items():
            link.expect(node)

        # An address that the user has given takes precedence over the address in the map.
        alias_links = self._links_at_aliases({member.address for member in members})
        chosen_links = dict(advertised_links)
        for member in members:
            if member.id in alias_links:
                chosen_links[member.id] = alias_links[member.id]

        # But a working link that is already in use stays, because switching would resend requests.
        for node, link in advertised_links.items():
            if link.is_ready and self.by_node.get(node) is link:
                chosen_links[node] = link
        self.by_node = chosen_links

    def _links_at_aliases(self, advertised: set[str]) -> dict[str, Link]:
        """Return, by member id, the working links to seeds that are not ``advertised`` in the map.

        Such an address may be a tunnel. If several reach one member, the link already in use wins.
        """
        alias_links = []
        for seed in self._seeds:
            link = self.links.get(seed)
            if seed in advertised or link is None:
                continue
            if link.is_ready and link.cluster == self.feed.cluster:
                alias_links.append(link)

        # Sort the links in use to the end, so that they overwrite the others.
        alias_links.sort(key=lambda link: self.by_node.get(link.node) is link)
        return {link.node: link for link in alias_links}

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
        """Create a link to an address, which starts connecting in the background."""
        try:
            link = Link(self._context, address, self._keys, proxy_of(self._seeds))
        except zmq.ZMQError as error:
            raise Unavailable(f"cannot connect to {address}: {error}") from None

        # If other members are distant, this one probably is, too.
        long_round_trips_s = [other.round_trip.smoothed_s for other in self if other.path.slack_s]
        if long_round_trips_s:
            link.round_trip.guess(min(long_round_trips_s))

        self.links[address] = link
        self._on_opened(link)
        return link

    def _close(self, link: Link) -> None:
        """Close a link, and remove every reference to it."""
        self._on_closing(link)
        link.close()

        self.links.pop(link.address, None)
        self._timed_requests.pop(link, None)
        self.by_node = {node: other for node, other in self.by_node.items() if other is not link}
        self._forget_internal_requests(link)
        if self._subscribed is link:
            self._subscribed = None
        if self._without_quorum is link:
            self._without_quorum = None

    def open_more(self) -> None:
        """Connect to further members and seeds, in search of one that is alive."""
        members = _interleave_by_location(self._up_members())
        member_addresses = [member.address for member in members if not self._is_aliased(member)]
        self._open_some(member_addresses)
        self._open_some(list(self._seeds))

    def _open_some(self, addresses: list[str]) -> None:
        """Open links to these addresses, until MAX_SPARE_LINKS of them are still connecting."""
        links = [self.links[address] for address in addresses if address in self.links]
        connecting_count = len([link for link in links if not link.is_ready])

        for address in addresses:
            if connecting_count < MAX_SPARE_LINKS and address not in self.links:
                self._open(address)
                self.routed = None  # Have `route` assign the new link.
                connecting_count += 1

    def _is_aliased(self, member: Member) -> bool:
        """Return whether the member is connected at another address than the one in the map."""
        link = self.by_node.get(member.id)
        return link is not None and link.is_ready and link.address != member.address

    def _addresses(self) -> list[str]:
        return [*self._up_addresses(), *self._seeds]

    def _up_addresses(self) -> list[str]:
        return [member.address for member in self._up_members()]

    def _up_members(self) -> list[Member]:
        router = self.feed.router
        members = router.tier_map.members if router else ()
        return [member for member in members if member.state is NodeState.UP]

    def connection_epoch(self, node: str) -> int | None:
        """Return a number identifying the current connection to a node; None if it is not ready.

        If there is no link to the node yet, this starts connecting.
        """
        link = self.by_node.get(node) or self._connect(node)
        return link.epoch if link is not None and link.is_ready else None

    def _connect(self, node: str) -> Link | None:
        """Return a link to the node's address in the map, opening it if needed.

        Return None if the map has no address for the node.
        """
        router = self.feed.router
        members = router.members if router else ()
        member = next((member for member in members if member.id == node), None)
        if member is None or not member.address:
            return None

        link = self.links.get(member.address)
        if link is None:
            link = self._open(member.address)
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
        """Whether any link must be checked periodically (`Pulse.check`) to notice its progress."""
        return any(link.pulse.phase is not Phase.IDLE for link in self.links.values())

    def is_any_slow(self, now: float) -> bool:
        """Return whether any link has a long round trip, or is busy with large messages."""
        return any(link.path.slack_s or link.pulse.is_loaded(now) for link in self.links.values())

    def measure_pace(self, attempt: Attempt) -> Pace:
        """Summarize the progress and the latency of the links that a call needs.

        The call uses the result to extend its timeout, and to delay resending its requests.
        """
        # Find the links on which the call waits. None stands for a link that is not open yet.
        needed_links: list[Link | None]
        has_no_particular_node = (
            self.feed.router is None or isinstance(attempt.operation, MapOp) or not attempt.subcalls
        )
        if has_no_particular_node:
            needed_links = [None, *self]
        else:
            needed_links = list(self._needed_links(attempt).values())
        ready_links = [link for link in needed_links if link is not None and link.is_ready]

        # If the call still lacks a connection, any link that is connecting may turn out to be the
        # right one, because it is not known beforehand which member answers at a seed.
        relevant_links = list(ready_links)
        if len(ready_links) < len(needed_links):
            relevant_links += [link for link in self if not link.is_ready]

        # Collect the latest signs of progress: handshake steps, transfers and heartbeats.
        progress_times = [link.pulse.shaken_at for link in relevant_links]
        if _is_within_retry_limits(attempt):
            progress_times += [link.pulse.progress_at for link in ready_links]
        if attempt.starved_wait_s:
            # A node that is short of CPU time also answers greetings late, so its link need not be
            # ready. It must only have connected at least once.
            latest_allowed = attempt.told_to_wait_at + attempt.starved_wait_s
            for link in needed_links:
                if link is not None and link.epoch:
                    progress_times.append(min(link.pulse.heard_at, latest_allowed))

        # Until these times, a silence is no reason to resend.
        quiet_times = [link.pulse.quiet_at for link in ready_links]

        # A reply to an earlier call means that the queue in front of this call has become shorter.
        for link in ready_links:
            served_call_number, served_at = link.pulse.served
            if served_call_number <= attempt.number:
                progress_times.append(served_at)
                quiet_times.append(served_at + SILENCE_S + TARGET_S)

        return Pace(
            progress_at=max(progress_times, default=-math.inf),
            quiet_at=max(quiet_times, default=-math.inf),
            slack_s=max([link.path.slack_s for link in relevant_links], default=0.0),
        )

    # --- members that a call cannot reach -------------------------------------------------------

    def explain_timeout(self, attempt: Attempt) -> TierclusterError | None:
        """Return a more specific error for a call that has timed out, or None.

        The error may be a refusal by a member that the call needs, a lost quorum, an unreachable
        address, or the reason why there is no map yet.
        """
        if self.feed.router is None:
            return _first_refusal(self) or self._no_map_error()

        needed = self._needed_links(attempt).values()
        links = [link for link in needed if link is not None]
        error = _first_refusal(links)
        if error is not None:
            return error

        # If a node is unreachable or silent, a lost quorum would explain why no other took over.
        is_unconnected = any(link is None or not link.is_ready for link in needed)
        is_unanswered = any(
            subcall.node is not None and not subcall.is_polling for subcall in attempt.subcalls
        )
        if is_unconnected or is_unanswered:
            error = self._no_quorum_error()
            if error is not None:
                return error

        advice = self._advice_for_unreached(links)
        if advice:
            nodes = ", ".join(link.node for link in links if not link.is_up)
            return DeadlineExceeded(f"could not connect in time to {nodes}{advice}")
        return None

    def _advice_for_unreached(self, links: Iterable[Link | None]) -> str:
        """Return advice to append to an error if addresses from the map have never been reached."""
        seeds = list(self._seeds)
        never_connected = [link for link in links if link is not None and not link.epoch]
        unreached = [link.address for link in never_connected if link.address not in seeds]
        if not unreached:
            return ""

        addresses = ", ".join(unreached)
        proxy = proxy_of(self._seeds)
        if proxy:
            return f": the proxy at {proxy} has not reached {addresses}"
        return f". If {addresses} cannot be reached from here, {REMEDIES}"

    def _no_quorum_error(self) -> TierclusterError | None:
        """Return a NoQuorum error if a lost quorum prevents the failover of a silent member."""
        link = self._without_quorum
        router = self.feed.router
        if link is None or router is None or not link.is_ready:
            return None
        return lost_quorum_error(link.node, router.tier_map)

    def disconnected_members(self, attempt: Attempt) -> list[str]:
        """Return the members that the call needs if all of them are disconnected, or else [].

        The result is [ANYBODY] if no member at all is connected.
        """
        if not any(link.is_up for link in self.links.values()):
            return [ANYBODY]

        links_by_node = self._needed_links(attempt)
        may_any_answer = any(link is None or link.is_up for link in links_by_node.values())
        if may_any_answer or isinstance(attempt.operation, MapOp):  # Any member can send the map.
            return []
        return sorted(links_by_node)

    def _needed_links(self, attempt: Attempt) -> dict[str, Link | None]:
        """Return the link to each node that the call needs, or None for a node without a link."""
        router = self.feed.router
        if router is None:
            return {}
        nodes = {attempt.target(subcall, router) or "" for subcall in attempt.subcalls}
        return {node: self.by_node.get(node) for node in nodes}

    def all_failed_since(self, since: float) -> bool:
        """Return whether every known address has failed or refused since this time.

        If all addresses tried so far have failed but others remain, this connects to more.
        """
        if since < self._failures_count_from:
            return False  # The failures may be due to keys that we have replaced since.
        if not all(_has_failed(link, since) for link in self.links.values()):
            return False
        if all(address in self.links for address in self._addresses()):
            return True

        self.open_more()
        return False

    @property
    def may_be_restarting(self) -> bool:
        """Whether the unreachable members may only be restarting, so that waiting is worthwhile.

        This is false if no member has ever answered, or if all refuse this client.
        """
        if self.feed.router is None:
            return False
        return any(link.refusal is None for link in self)

    def unreachable_error(self, nodes: list[str]) -> TierclusterError:
        """Build the error for a call that gives up on these disconnected members.

        ``nodes`` is [ANYBODY] if no member at all is connected.
        """
        if nodes != [ANYBODY]:
            text = f"no connection to {', '.join(nodes)}, which the map says is up"
            text += self._advice_for_unreached(self.by_node.get(node) for node in nodes)
            return self._no_quorum_error() or Unavailable(text)

        refusal = _first_refusal(self)
        if refusal is not None:
            return refusal

        for link in self:
            if link.objection:
                text = f"the node at {link.address} responds, but {link.objection}"
                if self._is_all_loopback():
                    text += ". A tunnel with nothing listening at its far end gives the same error"
                return with_cause(Unavailable(text), link.objection_cause)

        addresses = ", ".join(self.links)
        text = f"no member reachable at {addresses}{self._advice_for_no_answer()}"
        return with_cause(Unavailable(text), ErrorCause.NO_MEMBER_REACHABLE)

    def _advice_for_no_answer(self) -> str:
        """Return advice to append to the error message when no address answers."""
        proxy = proxy_of(self._seeds)
        if proxy:
            forwarders = [link.forwarder for link in self if link.forwarder]
            errors = [forwarder.error for forwarder in forwarders if forwarder.error]
            problem = max(errors, default="") or "it closed the connection"
            return f" through the proxy at {proxy}: {problem}"

        advice = ""
        has_only_one_address = self.feed.router is None and len(self._addresses()) == 1
        if has_only_one_address:
            advice += " (list several addresses, in case one node is down)"
        if self.feed.router is None and not self._is_all_loopback():
            advice += f". If the nodes are in another network, {REMEDIES}"
        return advice

    def _is_all_loopback(self) -> bool:
        return all(is_loopback(address.rpartition(":")[0].strip("[]")) for address in self.links)

    def _no_map_error(self) -> TierclusterError:
        """Build the error for a call that has timed out before any node sent a tier map."""
        answering = [link.address for link in self if link.is_ready]
        if answering:
            return DeadlineExceeded(
                f"reached {', '.join(answering)}, but the cluster has not formed yet: if this "
                "persists, a node's log says what it is waiting for"
            )

        text = (
            f"no response in time from {', '.join(self.links)}: the node may be busy or "
            "unreachable, or this may be its HTTP port instead of its client port"
        )
        if not self._is_all_loopback():
            text += f". If it is in another network, {REMEDIES}"
        return with_cause(DeadlineExceeded(text), ErrorCause.NO_RESPONSE)


def _ignore(link: Link) -> None:
    pass


def _is_within_retry_limits(attempt: Attempt) -> bool:
    """Return whether the call has started over so seldom that transfers still count as progress."""
    return all(
        subcall.restarts <= MAX_RESTARTS and subcall.tries <= MAX_SLOW_TRIES
        for subcall in attempt.subcalls
    )


def _read_map(data: bytes) -> TierMap:
    try:
        return _decode_map_cached(data)
    except ValueError as error:
        raise ProtocolError(f"cannot decode the tier map: {error}") from None


def _is_other_history(welcome: Welcome, their_map: TierMap, our_map: TierMap) -> bool:
    """Return whether a node's map is of another cluster, or of ours reset to an earlier state.

    ``welcome`` is the node's answer to our greeting, and ``their_map`` is the map in that answer.
    """
    if not their_map.cluster:  # The node has no map yet.
        return False
    if their_map.identity != our_map.identity:
        return True

    # The cluster is the same. A newer map simply continues ours.
    if their_map.version > our_map.version:
        return False

    # An older map may only mean that the node lags. But suppose that its map lists the node's
    # current process, and ours does not. The process then joined after our map was made, so its map
    # should be the newer one. Only a reset explains why it is not.
    their_record = their_map.member(welcome.node)
    our_record = our_map.member(welcome.node)
    is_in_their_map = their_record is not None and their_record.incarnation == welcome.incarnation
    is_in_our_map = our_record is not None and our_record.process == process_of(welcome.incarnation)
    return is_in_their_map and not is_in_our_map


def _conflict_among(maps_by_link: dict[Link, TierMap]) -> TierclusterError | None:
    """Return an error if the maps belong to more than one cluster, and otherwise None."""
    addresses_by_cluster = defaultdict[tuple[str, str], list[str]](list)
    for link, tier_map in maps_by_link.items():
        addresses_by_cluster[tier_map.identity].append(link.address)
    if len(addresses_by_cluster) < 2:
        return None

    address_lists = [",".join(sorted(addresses)) for addresses in addresses_by_cluster.values()]
    parties = " and ".join(sorted(address_lists))
    return DifferentClusters(
        f"the addresses {parties} belong to different clusters: list the nodes of only one. If a "
        "node has lost its data and started a cluster of its own, empty its --data and start it "
        "with --join"
    )


def _interleave_by_location(members: list[Member]) -> list[Member]:
    """Order the members so that zones and hosts alternate, because neighbours fail together."""
    members = _interleave(members, group_of=attrgetter("machine"))
    return _interleave(members, group_of=attrgetter("domain"))


def _interleave(members: list[Member], group_of: Callable[[Member], str]) -> list[Member]:
    """Return the first member of each group, then the second member of each group, and so on."""
    group_sizes = Counter[str]()
    rank_in_group = {}
    for member in members:
        group = group_of(member)
        rank_in_group[member.id] = group_sizes[group]
        group_sizes[group] += 1
    return sorted(members, key=lambda member: rank_in_group[member.id])


def _first_refusal(links: Iterable[Link]) -> TierclusterError | None:
    return next((link.refusal for link in links if link.refusal is not None), None)


def _was_greeted_within(link: Link, seconds: float, now: float) -> bool:
    return link.greeted_at is not None and now < link.greeted_at + seconds


def _is_silent(link: Link, now: float) -> bool:
    """Return whether a reply on this link is overdue."""
    if link.silent_since is None:
        return False
    return now - link.silent_since > SILENCE_S + link.path.slack_s


def _has_failed(link: Link, since: float) -> bool:
    """Return whether a link is refused, or has failed to connect since this time."""
    has_failed_to_connect = link.failed_at is not None and link.failed_at >= since
    return not link.is_ready and (has_failed_to_connect or link.refusal is not None)
