"""A value that a node pins, and a count of entries that exceeds the room for pins."""

from __future__ import annotations

from tiercluster.node.settings import MiB
from tiercluster.node.store.tiers.entry import OVERHEAD_BYTES
from tiercluster.node.store.tiers.eviction import PINNED_LIMIT_DIVISOR
from tiercluster.values.encodings import MANIFEST
from tiercluster.values.envelopes import NO_METADATA, in_envelope

A_MANIFEST = in_envelope(bytes(30), MANIFEST, NO_METADATA)
TOO_MANY = MiB // PINNED_LIMIT_DIVISOR // OVERHEAD_BYTES
