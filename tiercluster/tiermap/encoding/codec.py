"""Frames of the tier map: commands, states, maps, events and deltas as canonical CBOR.

A frame is one array ``[version, kind, fields...]``, with the fields in the order of the dataclass;
equal values give equal frames.

Decoding accepts untrusted bytes and raises only ValueError: sizes, counts and depths are checked
before anything is built (see `cbor`), and each field by its form. Encoding makes the same checks,
so every member can decode every encoded frame.
"""

from __future__ import annotations

from typing import Any, Final

from tiercluster.tiermap.commands import Command
from tiercluster.tiermap.delta import MapDelta
from tiercluster.tiermap.protocol import PROTOCOL, other_protocol
from tiercluster.tiermap.types import TIERS, Event, MapState, Member, TierMap

from . import cbor
from .schema import COMMANDS, DELTA, EVENT, MAP, NAMES, STATE

MAX_COMMAND_BYTES: Final = 64 * 1024
MAX_EVENT_BYTES: Final = 16 * 1024
MAX_STATE_BYTES: Final = 16 * 1024 * 1024


def _frame(kind: str, fields: list[Any], max_bytes: int) -> bytes:
    frame = cbor.dumps([PROTOCOL, kind, *fields])
    if len(frame) > max_bytes:
        raise ValueError(f"{kind} of {len(frame)} bytes; the limit is {max_bytes}")
    return frame


def _fields(frame: bytes, max_bytes: int) -> tuple[str, list[Any]]:
    plain = cbor.loads(frame, max_bytes)
    if not isinstance(plain, list) or len(plain) < 2 or not isinstance(plain[1], str):
        raise ValueError("not a frame of the tier map")
    version, kind, *fields = plain
    if type(version) is not int:
        raise ValueError("a frame of the tier map without its version")
    if version != PROTOCOL:
        raise ValueError(other_protocol("its writer", version, "this reader"))
    return kind, fields


def _fields_of(wanted: str, frame: bytes, max_bytes: int) -> list[Any]:
    kind, fields = _fields(frame, max_bytes)
    if kind != wanted:
        raise ValueError(f"a frame of kind {kind[:40]!r} where {wanted!r} was expected")
    return fields


def encode_command(command: Command) -> bytes:
    """ValueError if a field is outside its limits."""
    name = NAMES[type(command)]
    return _frame(name, COMMANDS[name].pack(command), MAX_COMMAND_BYTES)


def decode_command(frame: bytes) -> Command:
    """The inverse of encode_command; ValueError for any other input."""
    kind, fields = _fields(frame, MAX_COMMAND_BYTES)
    form = COMMANDS.get(kind)
    if form is None:
        raise ValueError(f"unknown command {kind[:40]!r}")
    command: Command = form.unpack(fields)
    return command


def encode_state(state: MapState) -> bytes:
    """A snapshot; ValueError past MAX_STATE_BYTES."""
    return _frame("state", STATE.pack(state), MAX_STATE_BYTES)


def decode_state(frame: bytes) -> MapState:
    """The inverse of encode_state; ValueError for any other input."""
    state = STATE.unpack(_fields_of("state", frame, MAX_STATE_BYTES))
    _check_members(state.map.members)
    return state


def encode_map(tier_map: TierMap) -> bytes:
    """The map alone, as clients and followers get it."""
    return _frame("map", MAP.pack(tier_map), MAX_STATE_BYTES)


def decode_map(frame: bytes) -> TierMap:
    """The inverse of encode_map; ValueError for any other input."""
    tier_map = MAP.unpack(_fields_of("map", frame, MAX_STATE_BYTES))
    _check_members(tier_map.members)
    return tier_map


def encode_delta(delta: MapDelta) -> bytes:
    """The difference that `delta.diff` found between two maps."""
    return _frame("delta", DELTA.pack(delta), MAX_STATE_BYTES)


def decode_delta(frame: bytes) -> MapDelta:
    """The inverse of encode_delta; ValueError for any other input."""
    delta = DELTA.unpack(_fields_of("delta", frame, MAX_STATE_BYTES))
    _check_members(delta.changed)
    return delta


def encode_event(event: Event) -> bytes:
    """One committed change."""
    return _frame("event", EVENT.pack(event), MAX_EVENT_BYTES)


def decode_event(frame: bytes) -> Event:
    """The inverse of encode_event; ValueError for any other input."""
    return EVENT.unpack(_fields_of("event", frame, MAX_EVENT_BYTES))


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


def _check_members(members: tuple[Member, ...]) -> None:
    """Check the order and completeness that routing and deltas rely on."""
    ids = [member.id for member in members]
    if ids != sorted(set(ids)):
        raise ValueError("members are not in the order of their ids")
    if any(tuple(r.tier for r in member.tiers) != TIERS for member in members):
        raise ValueError("a member needs the three tiers in their order")
