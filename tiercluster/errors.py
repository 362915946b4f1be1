"""The exceptions that callers see, in one hierarchy."""

from __future__ import annotations

from enum import Enum, auto
from pickle import PicklingError

__all__ = [
    "AccessDenied",
    "ArchiveError",
    "CannotWrite",
    "DeadlineExceeded",
    "DiskCacheError",
    "InvalidKey",
    "NeedsCluster",
    "NoQuorum",
    "NotCached",
    "NotRemembered",
    "ProtocolError",
    "Refused",
    "SerializationError",
    "TierclusterError",
    "Unauthorized",
    "Unavailable",
    "UnknownRef",
    "ValueTooLarge",
]


class TierclusterError(Exception):
    """The base class of all tiercluster exceptions.

    Calls also raise built-in exceptions: ValueError and TypeError for invalid arguments, and
    KeyError when `Client.incr`, `Client.decr` or `Client.open` finds no value.
    """


class Unavailable(TierclusterError, ConnectionError):
    """No node could serve the call: nodes are unreachable, overloaded, or have no usable tier.

    A write that was already sent may or may not have been applied.
    """


class NotRemembered(Unavailable):
    """An invalidation failed, and the client cannot queue it for a retry.

    The queue is full, or the client is closed. This is raised even with ``on_error="miss"``,
    because the old value could otherwise reappear unnoticed.
    """


class DeadlineExceeded(TierclusterError, TimeoutError):
    """The call's ``timeout`` ran out.

    A write may or may not have been applied.
    """


class NoQuorum(Unavailable):
    """Too few voters can reach each other, so the cluster cannot serve the keys or change its map.

    Nodes that reach no majority refuse requests, because their values may be outdated.
    """


class NotCached(TierclusterError):
    """A result would have to be computed, which ``TIERCLUSTER_CACHED=only`` or ``guard`` forbids.

    The message gives the reason for the miss. This is raised even with ``on_error="miss"``.
    """


class NeedsCluster(TierclusterError):
    """A client of a local cache was asked about nodes, which only a cluster has.

    `Client.tiers`, `Client.explain` and `Client.on_event` raise this.
    """


class Refused(TierclusterError):
    """The cluster refused an administrative command as unsafe. The message says why."""


class UnknownRef(TierclusterError):
    """A named node, tier, function or key does not exist.

    Administrative commands raise this for a node or tier that is not in the tier map, and an export
    raises it for a function or key that is not in the cache.
    """


class InvalidKey(TierclusterError, ValueError):
    """The key is not a ``str`` or ``bytes`` of 1 to 1,024 bytes.

    This is raised even with ``on_error="miss"``.
    """


class ValueTooLarge(TierclusterError, ValueError):
    """The value is larger than the cluster's disks can hold.

    This is raised even with ``on_error="miss"``.
    """


class SerializationError(TierclusterError, TypeError):
    """A value cannot be encoded or decoded, or no cache key can be derived for a function call."""

    size_bytes: int = 0
    """If `Client.open` found a value that is not ``bytes``, its stored size; otherwise 0."""


class CannotWrite(SerializationError, PicklingError):
    """The serializer cannot store the value, or cannot store it without changing its type.

    This is raised even with ``on_error="miss"``. It is also a ``pickle.PicklingError``, which is
    what code written for Django's cache expects.
    """


class Unauthorized(TierclusterError):
    """The node rejected the client's credentials, or the command requires admin credentials."""


class AccessDenied(TierclusterError):
    """The client's credential lacks the right to read or write a namespace. The message names both.

    This is raised even with ``on_error="miss"``. A cached function that may read but not write
    does not raise it: it computes a missing result without storing it.
    """


class DiskCacheError(TierclusterError):
    """The ``disk_cache`` directory has failed, is full, or had a damaged file.

    No call raises this: the value is read from the cluster. It is logged, and counted in
    `Stats`.
    """


class ArchiveError(TierclusterError):
    """An archive cannot be written or read, is damaged, or is not an archive of tiercluster."""


class ProtocolError(TierclusterError):
    """A node sent a message that this version of tiercluster does not understand."""


# Raised even with on_error="miss": mistakes of the caller, and invalidations that would be lost.
NEVER_A_MISS = (ValueError, CannotWrite, NotRemembered, AccessDenied)


def public_name(error: TierclusterError) -> str:
    """Return the name of an error's nearest public class; subclasses elsewhere are internal."""
    return next(kind.__name__ for kind in type(error).__mro__ if kind.__module__ == __name__)


# --- Internal: how tiercluster's own code tells errors of one class apart -------------------------


class ErrorCause(Enum):
    """What exactly went wrong, so that no code has to look at the wording of a message."""

    NO_ROOM = auto()  # No tier could store a value.
    CREDENTIALS_REQUIRED = auto()
    CREDENTIALS_REJECTED = auto()
    CREDENTIALS_UNKNOWN = auto()  # They are for this cluster, but the node does not list them.
    OTHER_USERS_NODE = auto()  # A node without credentials serves only the user who started it.
    NO_MEMBER_REACHABLE = auto()
    NO_RESPONSE = auto()
    VOTERS_UNREACHABLE = auto()  # A node cannot reach a majority of the Raft voters.
    FAULTS_NOT_ALLOWED = auto()


def protocol_error(problem: str) -> ProtocolError:
    """Return the error for a message that the client or a node cannot use, with advice."""
    return ProtocolError(
        f"{problem}. Check that this client and the nodes run the same version of tiercluster; if "
        "they do, please report this as a bug"
    )


def with_cause[ErrorT: Exception](error: ErrorT, cause: ErrorCause) -> ErrorT:
    """Attach a cause to the error, and return the error."""
    vars(error)["_cause"] = cause
    return error


def cause_of(error: Exception) -> ErrorCause | None:
    """Return the cause that `with_cause` has attached to the error, if any."""
    return vars(error).get("_cause")
