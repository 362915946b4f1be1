"""The exceptions that client calls raise."""

from tiercluster.cluster.errors import (
    CannotWrite,
    DeadlineExceeded,
    InvalidKey,
    LockLost,
    NoQuorum,
    NotRemembered,
    ProtocolError,
    Refused,
    SerializationError,
    TierclusterError,
    Unauthorized,
    Unavailable,
    UnknownRef,
    ValueTooLarge,
)

__all__ = [
    "CannotWrite",
    "DeadlineExceeded",
    "InvalidKey",
    "LockLost",
    "NoQuorum",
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
