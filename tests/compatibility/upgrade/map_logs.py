"""Random logs of tier map commands, with the snapshots that a release has made from them."""

from __future__ import annotations

import lzma
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import NamedTuple

import cbor2

from tests.unit.property.map_plans import started
from tests.unit.property.random_commands import any_command
from tiercluster.tiermap import (
    Command,
    MapState,
    TierFailed,
    TierMap,
    apply,
    encode_command,
    encode_map,
    encode_state,
)

COMMANDS_PER_LOG = 80


class Step(NamedTuple):
    """One encoded command, and the encoded map after it."""

    command: bytes
    map: bytes


class MapLog(NamedTuple):
    """The steps between two encoded snapshots."""

    first_state: bytes
    steps: list[Step]
    last_state: bytes


def write_logs(path: Path, count: int = 30) -> None:
    logs = [_make_log(Random(seed)) for seed in range(count)]
    path.write_bytes(lzma.compress(cbor2.dumps(logs)))


def read_logs(path: Path) -> Iterator[MapLog]:
    for first_state, steps, last_state in cbor2.loads(lzma.decompress(path.read_bytes())):
        yield MapLog(first_state, [Step(*step) for step in steps], last_state)


def _make_log(random: Random) -> MapLog:
    first_state = MapState(started(random.randint(1, 4), 1.0, random.randint(1, 2)).map)
    state = first_state
    steps = []
    for number in range(COMMANDS_PER_LOG):
        command = _make_command(random, state.map, number)
        state = apply(state, command)
        steps.append(Step(encode_command(command), encode_map(state.map)))
    return MapLog(encode_state(first_state), steps, encode_state(state))


def _make_command(random: Random, tier_map: TierMap, number: int) -> Command:
    """Return a random command. Drains and slow tiers are frequent, as their format has changed."""
    command = any_command(random, tier_map, number)
    if random.random() < 0.2:
        while not type(command).__name__.startswith("Drain"):
            command = any_command(random, tier_map, number)

    if isinstance(command, TierFailed) and random.random() < 0.4:
        command = replace(command, reason="slow: reads take 90 ms", is_slow=True)
    return command
