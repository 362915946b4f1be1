"""Requests and replies, and the table of their kinds: contents, permissions and route."""

from __future__ import annotations

from enum import Enum, IntEnum, auto
from typing import NamedTuple

from . import replies, requests
from .protocol import Kind, Status
from .replies import Result, message
from .requests import Fields


class Role(IntEnum):
    """The key that a request requires. Each role includes the permissions of earlier ones."""

    CLIENT = auto()
    ADMIN = auto()
    NODE = auto()


class Route(Enum):
    """The part of a node that answers a request."""

    READ = auto()  # of the request's keys
    WRITE = auto()
    READ_ALL = auto()  # of all keys of the node
    WRITE_ALL = auto()
    NEAR_CACHE = auto()
    SUBSCRIBERS = auto()
    REPORTS = auto()
    CONTROL = auto()
    HEARTBEATS = auto()
    ENGINE = auto()
    PROCESS = auto()


class Spec(NamedTuple):
    """``role``: the lowest role that may send the request."""

    request: type[Fields]
    reply: type[Result]
    role: Role
    route: Route


KINDS = {
    Kind.GET: Spec(requests.Get, replies.Values, Role.CLIENT, Route.READ),
    Kind.PEEK: Spec(requests.Peek, replies.Peeked, Role.CLIENT, Route.READ),
    Kind.SCAN: Spec(requests.Scan, replies.Page, Role.CLIENT, Route.READ_ALL),
    Kind.STORE: Spec(requests.Store, replies.Stored, Role.CLIENT, Route.WRITE),
    Kind.DELETE: Spec(requests.Delete, replies.Flags, Role.CLIENT, Route.WRITE),
    Kind.INCR: Spec(requests.Incr, replies.Counter, Role.CLIENT, Route.WRITE),
    Kind.TOUCH: Spec(requests.Touch, replies.Flags, Role.CLIENT, Route.WRITE),
    Kind.DELETE_PREFIX: Spec(requests.DeletePrefix, replies.Count, Role.CLIENT, Route.WRITE_ALL),
    Kind.WATCH_GET: Spec(requests.WatchGet, replies.Watched, Role.CLIENT, Route.NEAR_CACHE),
    Kind.NEAR_LEASE: Spec(requests.NearLease, replies.NearGrant, Role.CLIENT, Route.NEAR_CACHE),
    Kind.SUBSCRIBE: Spec(requests.Subscribe, replies.MapUpdate, Role.CLIENT, Route.SUBSCRIBERS),
    Kind.HELLO: Spec(requests.Hello, replies.Welcome, Role.CLIENT, Route.REPORTS),
    Kind.STATUS: Spec(requests.StatusQuery, replies.Report, Role.CLIENT, Route.REPORTS),
    Kind.EVENTS: Spec(requests.EventsQuery, replies.EventList, Role.CLIENT, Route.REPORTS),
    Kind.PROPOSE: Spec(requests.Propose, replies.Decided, Role.ADMIN, Route.CONTROL),
    Kind.PROBE: Spec(requests.Probe, replies.Report, Role.ADMIN, Route.CONTROL),
    Kind.FAULT: Spec(requests.Fault, replies.Ack, Role.ADMIN, Route.ENGINE),
    Kind.NODE_FAULT: Spec(requests.NodeFault, replies.Ack, Role.ADMIN, Route.PROCESS),
    Kind.PEER_PING: Spec(requests.Ping, replies.Pong, Role.NODE, Route.HEARTBEATS),
    Kind.PEER_PACE: Spec(requests.Paced, replies.Ack, Role.NODE, Route.HEARTBEATS),
    Kind.PEER_RECOVERED: Spec(requests.Recovered, requests.Recovered, Role.NODE, Route.HEARTBEATS),
    Kind.REPLICATE: Spec(requests.Replicate, replies.Confirmed, Role.NODE, Route.ENGINE),
    Kind.FILL: Spec(requests.Fill, replies.Ack, Role.NODE, Route.ENGINE),
    Kind.REPLICA_GET: Spec(requests.ReplicaGet, replies.Values, Role.NODE, Route.ENGINE),
    Kind.REPLICA_KEYS: Spec(requests.ReplicaKeys, replies.ReplicaPage, Role.NODE, Route.ENGINE),
    Kind.LOCKS_ASK: Spec(requests.LocksAsked, requests.Locks, Role.NODE, Route.ENGINE),
    Kind.LOCKS_TELL: Spec(requests.Locks, replies.Ack, Role.NODE, Route.ENGINE),
}
# The last two are sent without a request, with rid 0.
REPLIES: dict[Kind, type[Result]] = {kind: spec.reply for kind, spec in KINDS.items()} | {
    Kind.MAP_PUSH: replies.MapUpdate,
    Kind.INVALIDATE: replies.Invalidated,
}


def kinds_for(*routes: Route) -> frozenset[Kind]:
    """The kinds of requests that take one of these routes."""
    return frozenset(kind for kind, spec in KINDS.items() if spec.route in routes)


@message
class Request:
    """``prior``: the id of an earlier request for this SET, or other write of one key, which a node
    may have applied. It is sent in place of ``retry``, together with ``began_ms``: when the first
    such request was sent, on the receiver's clock, or earlier."""

    kind: Kind
    rid: int
    map_version: int
    deadline_ms: int
    client: bytes
    retry: bool
    fields: Fields
    body: bytes = b""
    prior: int = 0
    began_ms: int = 0


@message
class Reply:
    """``fields``: of the kind's class if the status is OK, MapUpdate for STALE_MAP, otherwise
    Refusal."""

    kind: Kind
    rid: int
    map_version: int
    clock_ms: int
    status: Status
    fields: Result
    body: bytes = b""
