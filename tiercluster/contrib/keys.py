"""Shortens the keys of frameworks to the cluster's limit, and matches keys with glob patterns."""

from __future__ import annotations

import re
from hashlib import sha256

from tiercluster.calls.api import Api
from tiercluster.calls.scans import delete_selected
from tiercluster.operations.globs import compile_glob, escape_glob
from tiercluster.operations.selectors import Selection
from tiercluster.operations.steps import Procedure
from tiercluster.values.keys import encode_text
from tiercluster.values.limits import MAX_KEY_BYTES

_WILD = re.compile(r"[*?\[]")
_TOKEN = re.compile(r"\[(?P<not>!)?(?P<set>(?(not).|[^!])[^\]]*)\]|[\[\\]", re.DOTALL)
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
    """

    def __init__(self, pattern: str) -> None:
        wild = _WILD.search(pattern)
        self.prefix = pattern[: wild.start()] if wild else pattern
        self._rest = _TOKEN.sub(_for_redis, pattern.removeprefix(self.prefix))
        self._matches = compile_glob(escape_glob(self.prefix) + self._rest).fullmatch

    def matches(self, key: str) -> bool:
        return self._matches(key) is not None

    def delete(self, api: Api, start: str = "") -> Procedure[int]:
        """Delete the keys that begin with ``start`` and whose remainder matches the pattern.

        Return the number of deleted keys. The copies that clients keep in their own memory are
        invalidated too.
        """
        selection = Selection(api.space.starting_with(start + self.prefix), self._rest)
        return api.or_miss(delete_selected(api, selection.encode()), 0)


def _for_redis(token: re.Match[str]) -> str:
    """Translate a set, or a character that only Redis takes for special, to the rules of Redis."""
    if token["set"] is None:
        return escape_glob(token[0])
    return f"[{'^' if token['not'] else ''}{escape_glob(token['set'])}]"
