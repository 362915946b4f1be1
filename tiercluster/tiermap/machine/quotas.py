"""The rule for setting and removing the quota of a namespace."""

from __future__ import annotations

import hmac
from dataclasses import replace

from tiercluster.tiermap.commands import (
    LimitNamespace,
)
from tiercluster.tiermap.types import (
    MAX_QUOTAS,
    TierMap,
)

from .verdicts import Verdict, done, noop, refused

NAMESPACE_ID = "namespace_id"  # in the evidence of a quota's event


def namespace_id(tier_map: TierMap, namespace: bytes) -> str:
    """Return a stand-in for a namespace's name, which only members can match with the name."""
    return hmac.digest(tier_map.hash_secret, namespace, "sha256")[:6].hex()


def limit_namespace(tier_map: TierMap, command: LimitNamespace) -> Verdict:
    """Set the quota of a namespace, or remove the quota if the limit is 0 bytes."""
    limits = dict(tier_map.quotas)
    limits[command.namespace] = command.limit_bytes
    quotas = tuple(
        sorted((name, limit_bytes) for name, limit_bytes in limits.items() if limit_bytes)
    )

    if quotas == tier_map.quotas:
        return noop("the quota is unchanged")
    if len(quotas) > MAX_QUOTAS:
        return refused(f"at most {MAX_QUOTAS} namespaces can have a limit: remove one first")
    return done(replace(tier_map, quotas=quotas), "the quota has changed")
