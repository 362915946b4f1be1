"""Large values of a few kilobytes, so that tests and worlds can afford many."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

from tiercluster.cluster.client.calls import files, large_values
from tiercluster.cluster.protocol import serialization
from tiercluster.cluster.protocol.chunks import head_for
from tiercluster.cluster.protocol.messages import wire_key


@contextmanager
def small_chunks(chunk_bytes: int, *more: tuple[Any, str, Any]) -> Iterator[None]:
    """As in the product, a value of more than eight chunks is large. ``more``: other patches."""
    changes = [
        (large_values, "CHUNK_BYTES", chunk_bytes),
        *((module, "MAX_VALUE_BYTES", 8 * chunk_bytes) for module in (serialization, files)),
        *more,
    ]
    with ExitStack() as stack:
        for change in changes:
            stack.enter_context(patch.object(*change))
        yield


def bytes_in_a_chunk(key: str) -> int:
    """Of a value in the empty namespace."""
    return large_values.CHUNK_BYTES - len(head_for(wire_key(b"", key.encode())))
