"""The *stem* of a key: its start, up to the first colon or opening brace.

The results of a cached function share a stem, as do its entries in the catalog, and keys such as
``user:7``. A scan or a prefix delete passes over the entries with other stems without reading them.
"""

from __future__ import annotations

import re
from typing import Final

from tiercluster.values.keys import CATALOG, namespaced_key

MAX_SKIPPED_STEMS: Final = 64  # in one scan

_CATALOG: Final = namespaced_key(CATALOG, b"")
_STEM: Final = re.compile(rb"[^:{]*[:{]")
# In the catalog, the first colon only ends the name of the function's namespace.
_STEM_IN_CATALOG: Final = re.compile(rb"[^:{]*:[^:{]*[:{]")


def stem_of(prefix: bytes) -> bytes | None:
    """Return the stem of all encoded keys with this start, including the namespace.

    None for a key without a stem, and for a prefix that is too short to decide it.
    """
    if not prefix:
        return None
    pattern = _STEM_IN_CATALOG if prefix.startswith(_CATALOG) else _STEM
    match = pattern.match(prefix, 1 + prefix[0])
    return prefix[: match.end()] if match else None
