"""The exceptions that callers see, in one hierarchy."""

from __future__ import annotations

from pickle import PicklingError


class TierclusterError(Exception):
    """Base of all errors that client calls raise, except the KeyError of ``incr`` and ``open``."""


class Unavailable(TierclusterError, ConnectionError):
    """No member could serve the call: unreachable, shedding load, or without a usable tier. A write
    that was already sent may or may not have been applied."""


class NotRemembered(Unavailable):
    """The client has no room to retry something later. For an invalidation it is raised regardless
    of ``on_error``; for the release of a lock it is counted."""


class DeadlineExceeded(TierclusterError, TimeoutError):
    """The call's ``timeout`` ran out; a write may or may not have been applied."""


class NoQuorum(TierclusterError):
    """A decision could not be committed: too few voters reach each other."""


class Refused(TierclusterError):
    """The cluster refused an admin command for safety (the guard); the text says why."""


class UnknownRef(TierclusterError):
    """No such node or tier in the map."""


class InvalidKey(TierclusterError, ValueError):
    """The key is not a str or bytes of 1 to 1024 bytes."""


class ValueTooLarge(TierclusterError, ValueError):
    """The value is larger than the disks of the cluster could hold."""


class SerializationError(TierclusterError, TypeError):
    """A value that the serializer cannot write, or stored bytes that it cannot read."""


class CannotWrite(SerializationError, PicklingError):
    """The serializer cannot write the given value. Raised regardless of ``on_error``. Code that was
    written for a cache that pickles, such as Django's, catches it as a PicklingError."""


class Unauthorized(TierclusterError):
    """The member does not accept this client's key, or the command needs an admin key."""


class LockLost(TierclusterError):
    """A lock expired inside its ``with`` block: another client may have held it meanwhile."""


class ProtocolError(TierclusterError):
    """A peer sent something that this version does not understand."""


# Mistakes of the caller, and what would be lost in silence.
NEVER_A_MISS = (ValueError, CannotWrite, NotRemembered)
