"""Shortens the keys of frameworks to the cluster's limit, and matches keys with glob patterns."""

from __future__ import annotations

import re
from fnmatch import translate
from hashlib import sha256

from tiercluster.calls.api import Api
from tiercluster.calls.scans import delete_matching, delete_prefix
from tiercluster.store.steps import Procedure
from tiercluster.values.keys import encode_text
from tiercluster.values.limits import MAX_KEY_BYTES

_WILD = re.compile(r"[*?\[]")
_KEPT = MAX_KEY_BYTES - 2 * sha256().digest_size - 1


def fit(key: str) -> str:
    """Return the key, or, if it is empty or too long for the cluster, its beginning and its hash.

    Frameworks make keys from URLs and arguments, whose length visitors choose.
    """
    if 0 < 4 * len(key) <= MAX_KEY_BYTES:  # at most 4 bytes a character
        return key
    encoded = encode_text(key)
    if 0 < len(encoded) <= MAX_KEY_BYTES:
        return key
    return f"{encoded[:_KEPT].decode('utf-8', 'ignore')}#{sha256(encoded).hexdigest()}"


class KeyGlob:
    """A glob pattern for keys, with ``*``, ``?``, ``[abc]`` and ``[!abc]``.

    Attributes:
        prefix: The literal text with which every matching key starts.
        is_prefix: Whether every key with that prefix matches.
    """

    def __init__(self, pattern: str) -> None:
        wild = _WILD.search(pattern)
        self.prefix = pattern[: wild.start()] if wild else pattern
        self.is_prefix = pattern == f"{self.prefix}*"
        self._expression = translate(pattern)
        self._matches = re.compile(self._expression).match

    def matches(self, key: str) -> bool:
        return self._matches(key) is not None

    def delete(self, api: Api, start: str = "") -> Procedure[int]:
        """Delete the keys that begin with ``start`` and whose remainder matches the pattern.

        Return the number of deleted keys. The copies that clients keep in their own memory are
        invalidated too.
        """
        if self.is_prefix:
            return api.or_miss(delete_prefix(api, start + self.prefix), 0)
        whole = re.compile(re.escape(start) + self._expression)
        return api.or_miss(delete_matching(api, start + self.prefix, whole), 0)
