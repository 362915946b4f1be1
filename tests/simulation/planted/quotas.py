"""Bugs that let a namespace exceed its quota, or make others pay for it."""

from __future__ import annotations

from tests.simulation.checkers.misses import LOST
from tests.simulation.worlds.quotas import WITHIN
from tiercluster.node.store.tables.key_hashes import ALL_KEY_HASHES
from tiercluster.node.store.tables.packed_index import PackedIndex

from .planting import Bug, only, set_to

_LIMITED = {"limited": (b"a",)}
_unexpired = PackedIndex.unexpired

QUOTA_BUGS: dict[str, Bug] = {
    "a quota counts only hot": Bug(
        set_to(PackedIndex, "unexpired", lambda *_: []),
        0,
        only(WITHIN),
        has_users=True,
        changes=_LIMITED,
    ),
    "a quota evicts from all namespaces": Bug(
        set_to(
            PackedIndex,
            "unexpired",
            lambda index, part, _, now: _unexpired(index, part, [ALL_KEY_HASHES], now),
        ),
        2,
        only(LOST),
        has_users=True,
        changes=_LIMITED,
    ),
}
