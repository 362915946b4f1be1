"""Pickle with a signature, for clusters that others can write to.

Anyone who can write to a cache that is read with pickle can run code in its readers. With a key
that only the application knows, a value is checked before it is unpickled.
"""

from __future__ import annotations

import hmac
import pickle
from collections.abc import Iterable
from typing import Any

SIGNATURE_BYTES = 32
MIN_KEY_BYTES = 16
ALGORITHM = "sha256"


class SignedPickle:
    """A ``serializer`` that unpickles only values signed with one of its keys.

    The first key signs and all are accepted. To rotate, put the new key first and remove the old
    one once its values have expired."""

    def __init__(self, keys: str | bytes | Iterable[str | bytes]) -> None:
        given = (keys,) if isinstance(keys, str | bytes) else tuple(keys)
        self._keys = tuple(key.encode() if isinstance(key, str) else key for key in given)
        if not self._keys or min(map(len, self._keys)) < MIN_KEY_BYTES:
            raise ValueError(f"an HMAC key must have at least {MIN_KEY_BYTES} bytes")

    def dumps(self, value: Any) -> bytes:
        data = pickle.dumps(value, protocol=5)
        return hmac.digest(self._keys[0], data, ALGORITHM) + data

    def loads(self, signed: bytes) -> Any:
        """Return the value; ValueError if none of the keys signed it."""
        signature, data = signed[:SIGNATURE_BYTES], signed[SIGNATURE_BYTES:]
        for key in self._keys:
            if hmac.compare_digest(signature, hmac.digest(key, data, ALGORITHM)):
                return pickle.loads(data)  # noqa: S301 - made by the holder of a key
        raise ValueError("the value is not signed with any of the HMAC keys")
