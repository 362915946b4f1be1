"""Parses socket monitor events. `zmq.utils.monitor` does the same, but imports asyncio."""

from __future__ import annotations

import struct
from collections.abc import Sequence

_EVENT = struct.Struct("=Hi")


def event_and_value(frames: Sequence[bytes]) -> tuple[int, int]:
    """The value is a descriptor, an errno or a code, depending on the event."""
    event, value = _EVENT.unpack(frames[0])
    return event, value
