"""Bugs that let a namespace exceed its quota, or make others pay for it."""

from __future__ import annotations

from tiercluster.node.entries.packed_index import ALL_WORDS, PackedIndex
from tiercluster.node.usage import quotas

from .misses import LOST
from .planting import Bug, only, set_to
from .quotas import WITHIN

_LIMITED = {"limited": (b"a",)}

QUOTA_BUGS: dict[str, Bug] = {
    "a quota counts only hot": Bug(
        set_to(PackedIndex, "unexpired", lambda *_: []),
        0,
        only(WITHIN),
        has_users=True,
        changes=_LIMITED,
    ),
    "a quota evicts from all namespaces": Bug(
        set_to(quotas, "words_of", lambda prefix: ALL_WORDS),
        0,
        only(LOST),
        has_users=True,
        changes=_LIMITED,
    ),
}
