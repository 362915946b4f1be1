"""The rule for setting and removing the quota of a namespace."""

from __future__ import annotations

from dataclasses import replace

from tiercluster.tiermap.commands import (
    LimitNamespace,
)
from tiercluster.tiermap.types import (
    MAX_QUOTAS,
    TierMap,
)

from .verdicts import Verdict, done, noop, refused


def limit_namespace(tier_map: TierMap, command: LimitNamespace) -> Verdict:
    limits = dict(tier_map.quotas) | {command.namespace: command.limit_bytes}
    quotas = tuple(sorted(quota for quota in limits.items() if quota[1]))
    if quotas == tier_map.quotas:
        return noop("the quota is unchanged")
    if len(quotas) > MAX_QUOTAS:
        return refused(f"at most {MAX_QUOTAS} namespaces can have a limit: remove one first")
    return done(replace(tier_map, quotas=quotas), "the quota has changed")
