"""Shortens the keys of frameworks to the cluster's limit, and matches keys with glob patterns."""

from __future__ import annotations

import re
from hashlib import sha256

from tiercluster.operations.globs import compile_glob, escape_glob
from tiercluster.operations.selectors import Selection
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.procedures.scans import delete_selected
from tiercluster.values.keys import encode_text
from tiercluster.values.limits import MAX_KEY_BYTES

_WILDCARD = re.compile(r"[*?\[]")
_TOKEN = re.compile(r"\[(?P<not>!)?(?P<set>(?(not).|[^!])[^\]]*)\]|[\[\\]", re.DOTALL)
_MAX_CHARACTER_BYTES = 4  # in UTF-8
# What remains of a long key, beside "#" and its hash in hexadecimal.
_KEPT_BYTES = MAX_KEY_BYTES - 2 * sha256().digest_size - 1


def fit(key: str) -> str:
    """Return the key, or, if it is empty or too long for the cluster, its beginning and its hash.

    Frameworks make keys from URLs and arguments, whose length visitors choose.
    """
    if 0 < _MAX_CHARACTER_BYTES * len(key) <= MAX_KEY_BYTES:  # It fits, whatever its characters.
        return key

    encoded = encode_text(key)
    if 0 < len(encoded) <= MAX_KEY_BYTES:
        return key

    beginning = encoded[:_KEPT_BYTES].decode("utf-8", errors="ignore")
    return f"{beginning}#{sha256(encoded).hexdigest()}"


class KeyGlob:
    """A glob pattern for keys, with ``*``, ``?``, ``[abc]`` and ``[!abc]``.

    Attributes:
        prefix: The literal text with which every matching key starts.
    """

    def __init__(self, pattern: str) -> None:
        first_wildcard = _WILDCARD.search(pattern)
        self.prefix = pattern[: first_wildcard.start()] if first_wildcard else pattern
        self._redis_pattern = _TOKEN.sub(_to_redis_syntax, pattern.removeprefix(self.prefix))
        self._matches = compile_glob(escape_glob(self.prefix) + self._redis_pattern).fullmatch

    def matches(self, key: str) -> bool:
        return self._matches(key) is not None

    def delete(self, api: Api, start: str = "") -> Procedure[int]:
        """Delete the keys that begin with ``start`` and whose remainder matches the pattern.

        Return the number of deleted keys. The copies that clients keep in their own memory are
        invalidated too.
        """
        selection = Selection(api.space.starting_with(start + self.prefix), self._redis_pattern)
        return api.errors.or_miss(delete_selected(api, selection.encode()), 0)


def _to_redis_syntax(token: re.Match[str]) -> str:
    """Translate a set, or a character that only Redis takes for special, to the rules of Redis."""
    if token["set"] is None:
        return escape_glob(token[0])
    return f"[{'^' if token['not'] else ''}{escape_glob(token['set'])}]"
