"""Frames of the tier map: commands, states, maps, events and deltas as canonical CBOR.

A frame is one array ``[version, kind, fields...]``; equal values give equal frames. The fields and
their limits are those of the class (`tiercluster.common.codec`).

Decoding accepts untrusted bytes and raises only ValueError. Encoding makes the same checks, so
every member can decode every encoded frame.
"""

from __future__ import annotations

import re
from typing import Any, Final, TypeVar, get_args

from tiercluster.common.codec import dumps, from_plain, loads, to_plain
from tiercluster.common.formats import FORMATS

from .commands import Command, NodeBackfilled, ReplicaInSync, ReplicaOutOfSync, ResolveSplitBrain
from .delta import MapDelta
from .types import Event, MapState, TierMap

VERSION: Final = FORMATS["map"]  # not that of the protocol: disks and etcd hold these frames
MAX_COMMAND_BYTES: Final = 64 * 1024
MAX_EVENT_BYTES: Final = 16 * 1024
MAX_STATE_BYTES: Final = 16 * 1024 * 1024

T = TypeVar("T")

# A command's kind is the name of its class: NodeJoined is "node_joined". Logs on disk hold it.
_KIND_OF = {cls: re.sub(r"\B([A-Z])", r"_\1", cls.__name__).lower() for cls in get_args(Command)}
# These classes were renamed after logs had been written with their kinds.
_KIND_OF |= {
    NodeBackfilled: "node_filled",
    ReplicaOutOfSync: "copies_apart",
    ReplicaInSync: "copies_together",
    ResolveSplitBrain: "overrule",
}
_COMMANDS: dict[str, type[Command]] = {kind: cls for cls, kind in _KIND_OF.items()}


def encode_command(command: Command) -> bytes:
    """Encode a command for the log; ValueError if a field is outside its limits."""
    return _encode(_KIND_OF[type(command)], command, MAX_COMMAND_BYTES)


def decode_command(frame: bytes) -> Command:
    """Decode a command of any kind; ValueError for an unknown kind or an invalid field."""
    kind, fields = _parse_frame(frame, MAX_COMMAND_BYTES)
    if kind not in _COMMANDS:
        raise ValueError(f"unknown command {kind[:40]!r}")
    return from_plain(_COMMANDS[kind], fields)


def encode_state(state: MapState) -> bytes:
    """Encode a snapshot of the state machine; ValueError if it exceeds MAX_STATE_BYTES."""
    return _encode("state", state, MAX_STATE_BYTES)


def decode_state(frame: bytes) -> MapState:
    return _decode("state", MapState, frame, MAX_STATE_BYTES)


def encode_map(tier_map: TierMap) -> bytes:
    """Encode the map without events and outcomes, for clients and non-voters."""
    return _encode("map", tier_map, MAX_STATE_BYTES)


def decode_map(frame: bytes) -> TierMap:
    return _decode("map", TierMap, frame, MAX_STATE_BYTES)


def encode_delta(delta: MapDelta) -> bytes:
    return _encode("delta", delta, MAX_STATE_BYTES)


def decode_delta(frame: bytes) -> MapDelta:
    return _decode("delta", MapDelta, frame, MAX_STATE_BYTES)


def encode_event(event: Event) -> bytes:
    return _encode("event", event, MAX_EVENT_BYTES)


def decode_event(frame: bytes) -> Event:
    return _decode("event", Event, frame, MAX_EVENT_BYTES)


def event_to_json(event: Event) -> dict[str, object]:
    """One event as `tiercluster events --json` prints it."""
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


def _encode(kind: str, value: object, max_bytes: int) -> bytes:
    """Build a frame. Runs the decoder's checks too, so that no unreadable frame enters the log."""
    fields = to_plain(value)
    from_plain(type(value), fields)  # for its checks
    frame = dumps([VERSION, kind, *fields])
    if len(frame) > max_bytes:
        raise ValueError(f"{kind} of {len(frame)} bytes; the limit is {max_bytes}")
    return frame


def _decode(expected: str, cls: type[T], frame: bytes, max_bytes: int) -> T:
    """Decode a frame that must be of the ``expected`` kind."""
    kind, fields = _parse_frame(frame, max_bytes)
    if kind != expected:
        raise ValueError(f"a frame of kind {kind[:40]!r} where {expected!r} was expected")
    return from_plain(cls, fields)


def _parse_frame(frame: bytes, max_bytes: int) -> tuple[str, list[Any]]:
    """Check a frame's size and format version, and return its kind and its unchecked fields."""
    match loads(frame, max_bytes):
        case [version, str(kind), *fields] if type(version) is int:
            if version != VERSION:
                older = "this reader" if version > VERSION else "its writer"
                raise ValueError(f"tier map format {version}, not {VERSION}: upgrade {older}")
            return kind, fields
    raise ValueError("not a frame of the tier map")
