"""Translates the cluster's errors to Redis errors."""

from __future__ import annotations

from tiercluster.cluster.errors import (
    DeadlineExceeded,
    NoQuorum,
    TierclusterError,
    Unavailable,
)

from .resp import CommandError


def failed(error: TierclusterError, is_sure: bool) -> CommandError:
    """``is_sure``: the client may send the command again without harm. Cluster clients do that by
    themselves after CLUSTERDOWN."""
    if isinstance(error, NoQuorum):
        return CommandError(f"READONLY {error}")
    if is_sure and isinstance(error, Unavailable | DeadlineExceeded):
        return CommandError(f"CLUSTERDOWN {error}")
    return CommandError(f"ERR {error}")
