"""Large values of a few kilobytes, so that tests and worlds can afford many."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

from tiercluster.calls import files
from tiercluster.large import transfer
from tiercluster.large.chunks import head_for
from tiercluster.values import serialization
from tiercluster.values.keys import namespaced_key


@contextmanager
def small_chunks(chunk_bytes: int, *more: tuple[Any, str, Any]) -> Iterator[None]:
    """As in the product, a value of more than eight chunks is large. ``more``: other patches."""
    changes = [
        (transfer, "CHUNK_BYTES", chunk_bytes),
        *((module, "MAX_VALUE_BYTES", 8 * chunk_bytes) for module in (serialization, files)),
        *more,
    ]
    with ExitStack() as stack:
        for change in changes:
            stack.enter_context(patch.object(*change))
        yield


def bytes_in_a_chunk(key: str) -> int:
    """Of a value in the empty namespace."""
    return transfer.CHUNK_BYTES - len(head_for(namespaced_key(b"", key.encode())))
