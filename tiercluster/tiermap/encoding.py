"""Serializes tier maps, and their states, events and deltas, as canonical CBOR frames.

A frame is one array ``[version, kind, fields...]``; equal values give equal frames. The fields and
their limits are those of the class (`tiercluster.common.codec`).

Decoding accepts untrusted bytes and raises only ValueError. Encoding makes the same checks, so
every member can decode every encoded frame. Frames of format 3 are still read (`format3.py`).
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from tiercluster.common.codec import dumps, from_plain, loads, to_plain
from tiercluster.common.formats import FORMATS

from . import format3
from .delta import MapDelta
from .types import Event, MapState, TierMap

VERSION: Final = FORMATS["map"]  # not that of the protocol: disks and etcd hold these frames
MAX_EVENT_BYTES: Final = 16 * 1024
MAX_STATE_BYTES: Final = 16 * 1024 * 1024


class Frame(NamedTuple):
    """A parsed frame. Its fields are unchecked, and in today's format whatever its ``version``."""

    version: int
    kind: str
    fields: list[Any]


def encode_state(state: MapState) -> bytes:
    """Encode a snapshot of the state machine.

    Raises:
        ValueError: A field is outside its limits, or the frame exceeds MAX_STATE_BYTES.
    """
    return build_frame("state", state, MAX_STATE_BYTES)


def decode_state(frame: bytes) -> MapState:
    return _decode("state", MapState, frame, MAX_STATE_BYTES)


def encode_map(tier_map: TierMap) -> bytes:
    """Encode the map without events and outcomes, for clients and non-voters."""
    return build_frame("map", tier_map, MAX_STATE_BYTES)


def decode_map(frame: bytes) -> TierMap:
    return _decode("map", TierMap, frame, MAX_STATE_BYTES)


def encode_delta(delta: MapDelta) -> bytes:
    return build_frame("delta", delta, MAX_STATE_BYTES)


def decode_delta(frame: bytes) -> MapDelta:
    return _decode("delta", MapDelta, frame, MAX_STATE_BYTES)


def encode_event(event: Event) -> bytes:
    return build_frame("event", event, MAX_EVENT_BYTES)


def decode_event(frame: bytes) -> Event:
    return _decode("event", Event, frame, MAX_EVENT_BYTES)


def event_to_json(event: Event) -> dict[str, object]:
    """Convert an event to the object that `tiercluster events --json` prints."""
    return {
        "version": event.version,
        "time": event.time,
        "ref": event.ref,
        "from": event.from_state,
        "to": event.to_state,
        "by": event.by,
        "reason": event.reason,
        "evidence": dict(event.evidence),
    }


def build_frame(kind: str, value: object, max_bytes: int) -> bytes:
    """Serialize a dataclass as a CBOR array of the format version, ``kind``, and its fields.

    Raises:
        ValueError: A field is outside its limits, or the frame exceeds ``max_bytes``.
    """
    fields = to_plain(value)
    # Run the decoder's checks, so that nothing unreadable enters the consensus log.
    from_plain(type(value), fields)

    frame = dumps([VERSION, kind, *fields])
    if len(frame) > max_bytes:
        raise ValueError(f"{kind} of {len(frame)} bytes; the limit is {max_bytes}")
    return frame


def _decode[T](expected: str, cls: type[T], frame: bytes, max_bytes: int) -> T:
    """Decode a frame that must be of the ``expected`` kind."""
    _, kind, fields = parse_frame(frame, max_bytes)
    if kind != expected:
        raise ValueError(f"a frame of kind {kind[:40]!r} where {expected!r} was expected")
    return from_plain(cls, fields)


def parse_frame(frame: bytes, max_bytes: int) -> Frame:
    """Check a frame's size and format version, and split it up."""
    match loads(frame, max_bytes):
        # `int(version)` would also match True and False.
        case [version, str(kind), *fields] if type(version) is int:
            if version == format3.VERSION:
                return Frame(version, kind, format3.upgrade_fields(kind, fields))
            if version != VERSION:
                outdated_side = "this reader" if version > VERSION else "its writer"
                raise ValueError(
                    f"tier map format {version}, not {VERSION}: upgrade {outdated_side}"
                )
            return Frame(version, kind, fields)
        case _:
            raise ValueError("not a frame of the tier map")
