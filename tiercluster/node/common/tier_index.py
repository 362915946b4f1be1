"""The numbers by which a node refers to its tiers, and the values that stand for "no tier"."""

from __future__ import annotations

from typing import Final, NewType

from tiercluster.cluster.protocol.messages import FoundIn

# A tier's index in `TIERS`, and in every list that has one item for each tier.
# Hot path: these are plain ints, because an enum member is slower to compare and to index with.
TierIndex = NewType("TierIndex", int)

HOT: Final = TierIndex(FoundIn.HOT.value)
WARM: Final = TierIndex(FoundIn.WARM.value)
COLD: Final = TierIndex(FoundIn.COLD.value)
TIER_INDEXES: Final = (HOT, WARM, COLD)

# The following values stand where a tier is expected, but are not tiers of this node.
REMOTE: Final = TierIndex(FoundIn.REMOTE.value)  # the entry was read from a replica
GONE: Final = TierIndex(-1)  # the entry is in no tier
EXPECTED: Final = TierIndex(-2)  # in `Completeness`: another holder has announced the entries
# In a replica's answer: an earlier owner's write that the present owner may never have seen.
# A replica reads only its own tiers, so the number of REMOTE is free there.
DIVERGENT: Final = REMOTE
