"""The constants of the protocol: limits, kinds, statuses."""

from __future__ import annotations

from enum import IntEnum
from struct import Struct

from tiercluster.tiermap import other_protocol

REPLY = 128

MAX_HEADER_BYTES = 4 * 2**20
MAX_BODY_BYTES = 64 * 2**20
MAX_KEYS = 10_000  # per message
# A node serves a request in one piece, so these keep its turns short. Clients split larger calls.
MAX_REQUEST_KEYS = 1000
MAX_READ_BYTES = 16 * 2**20  # of values in the answer to a GET; the others are LEFT_OUT
MAX_KEY_BYTES = 1024  # the user's key, in UTF-8
MAX_NAMESPACE_BYTES = 200
MAX_WIRE_KEY_BYTES = 1 + MAX_NAMESPACE_BYTES + MAX_KEY_BYTES
MAX_VALUE_BYTES = 8 * 2**20
MAX_TTL_S = 10**15  # 30 million years
MAX_SCAN_PAGE = 1000
CLIENT_ID_BYTES = 8
PRIOR_S = 8.0  # a call that began longer ago names no `prior` request
NAME_BYTES = 20  # names a write in a Replicate: client, request id, ms for which its answer is kept
MISS = -1  # in place of a value's size
LEFT_OUT = -2
UNSTORED = -1  # in place of the version of a conditional write
EVER = 2**62  # in place of a map version, or of ms: later, or longer, than any
LOCK_LEASE_S = 10.0  # for which an owner grants no lock of a slot whose locks a crash has taken
IN_DOUBT = -1  # in place of the version of such a lock
CLAIM = Struct(">qq?")  # the value of a lock: its holder, its version, whether to put it back


class WireError(ValueError):
    """Bytes that are not a valid message."""


class OtherProtocol(WireError):
    """A message in another version of the protocol."""

    def __init__(self, them: str, version: int, us: str) -> None:
        super().__init__(other_protocol(them, version, us))
        self.version = version


class Kind(IntEnum):
    GET = 1
    STORE = 2
    DELETE = 3
    INCR = 4
    TOUCH = 5
    PEEK = 6
    SCAN = 7
    DELETE_PREFIX = 8
    WATCH_GET = 9  # a GET for the near cache: the sender keeps the values until invalidated
    HELLO = 20
    SUBSCRIBE = 21
    MAP_PUSH = 22  # a reply without a request: rid 0
    PROPOSE = 23
    STATUS = 24
    EVENTS = 25
    FAULT = 26
    PROBE = 27
    NODE_FAULT = 28
    NEAR_LEASE = 29
    INVALIDATE = 30  # a reply without a request: rid 0
    PEER_PING = 40
    REPLICA_GET = 42  # from an owner that lacks entries
    REPLICA_KEYS = 43
    REPLICATE = 44
    FILL = 45
    PEER_PACE = 46
    LOCKS_ASK = 47
    LOCKS_TELL = 48
    PEER_RECOVERED = 49


class OpKind(IntEnum):
    """The kind of a change to a key, in a Replicate."""

    PUT = 0
    DROP = 1
    TOUCH = 2


class Pressure:
    """What a node cannot take now. A replica reports these bits with each confirmation."""

    NO_ROOM = 1  # no refill: its disk is out, and its memory is full
    BUSY = 2  # a refill must wait for its disk
    BEHIND = 4  # so must the answers to writes
    FULL = 8  # writes must be refused
    MARKS = 16  # prefix deletes must be refused


class Status(IntEnum):
    OK = 0
    STALE_MAP = 1  # not applied; fields: MapUpdate
    RETRY = 2  # not applied: no lease, settling, or not ready; try again in a moment
    SHED = 3  # not applied: a bounded queue is full
    DEADLINE = 4  # not applied: came too late
    BAD_REQUEST = 5  # fields: Refusal, as for all below
    REFUSED = 6
    NO_QUORUM = 7
    UNKNOWN_REF = 8
    UNKNOWN_OUTCOME = 9  # may have been applied
    FORBIDDEN = 10
    READ_ONLY = 11  # not applied: quorum lost and on_quorum_loss = read_only
    MOVED = 12  # applied, but the key moved before its new owner confirmed the write


OK = Status.OK  # for the data path: on Python 3.11 the lookup of a member costs more than a call


class Mode(IntEnum):
    SET = 0
    ADD = 1
    REPLACE = 2
    CAS = 3


class Place(IntEnum):
    """Where a value was found."""

    HOT = 0
    WARM = 1
    COLD = 2
    REMOTE = 3  # a replica had it: the owner's tier has failed


def wire_key(namespace: bytes, key: bytes) -> bytes:
    """A key with its namespace, unambiguous for any bytes in either."""
    return bytes((len(namespace),)) + namespace + key
