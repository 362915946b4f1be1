"""Which entries their owners hold as persistent."""

from __future__ import annotations

from typing import Any

from tiercluster import Client
from tiercluster.client.setup import api_of, connection_of
from tiercluster.operations.operations import GetOp


def persistence(client: Client, *keys: Any) -> list[bool | None]:
    """Return whether each key is persistent; None for an absent key."""
    read = GetOp(api_of(client).space.encode_keys(keys), meta=True)
    connection_of(client).call(read, 30.0)
    return [found and found.is_persistent for found in map(read.found, range(len(keys)))]
