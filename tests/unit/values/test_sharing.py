"""A value that shares its parts is written out only while that leaves its size in proportion."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy
import pytest

from tiercluster.errors import CannotWrite
from tiercluster.values import sharing
from tiercluster.values.pieces import joined
from tiercluster.values.serialization import ValueCodec
from tiercluster.values.shape_registry import register_type

CODEC = ValueCodec("cbor")


@dataclass
class Branch:
    children: Any


class Copying:
    """Its parts are new objects each time that it is taken apart."""

    def __init__(self, children: list[Any]) -> None:
        self.children = children


register_type(Copying, parts=(list,), encode=lambda item: (list(item.children),), decode=Copying)


@pytest.fixture(autouse=True)
def small_allowances(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sharing, "FREE_ITEMS", 2**16)
    monkeypatch.setattr(sharing, "FREE_BYTES", 2**20)


def nested(wrap: Callable[[Any], Any], levels: int) -> Any:
    value: Any = 0
    for _ in range(levels):
        value = wrap(value)
    return value


TOO_SHARED = {
    "tuples": lambda: nested(lambda part: (part, part), 40),
    "dicts": lambda: nested(lambda part: {"left": part, "right": part}, 40),
    "dataclasses": lambda: nested(lambda part: Branch([part, part]), 40),
    "registered": lambda: nested(lambda part: Copying([part, part]), 40),
    "long lists": lambda: nested(lambda part: [part] * 200, 6),
    "long lists of tuples": lambda: [nested(lambda part: (part,) * 8, 10)] * 200,
    "large dicts": lambda: nested(lambda part: dict.fromkeys(range(600), part), 4),
    "a wide dict": lambda: [dict.fromkeys(map(str, range(20_000)))] * 100_000,
    "a large set": lambda: [frozenset(range(100_000))] * 100_000,
    "a bytearray": lambda: [bytearray(10**6)] * 100_000,
    "rows of numbers": lambda: [list(range(900))] * 100_000,
    "a text": lambda: ["x" * 100_000] * 100_000,
    "a text in records": lambda: (lambda text: [{"text": text} for _ in range(9999)])("x" * 10**6),
    "an array": lambda: [numpy.zeros(100_000)] * 100_000,
    "small arrays": lambda: [numpy.zeros(1000)] * 100_000,
    "a text in an array": lambda: numpy.array(["x" * 100_000] * 100_000, object),
    "after a large array": lambda: [numpy.zeros(10**8), nested(lambda part: (part, part), 40)],
}


@pytest.mark.parametrize("name", TOO_SHARED)
def test_a_value_that_would_multiply_is_refused(name: str) -> None:
    with pytest.raises(CannotWrite, match="refers to the same parts"):
        CODEC.encode(TOO_SHARED[name]())


def records_with_shared_settings() -> list[Any]:
    settings = {"model": "small", "stop": ["\n", "."]}
    return [{"id": number, "settings": settings} for number in range(50_000)]


@pytest.mark.parametrize(
    "make",
    [
        records_with_shared_settings,
        lambda: [(1, 2, 3)] * 100_000,
        lambda: [(), {}, frozenset("a")] * 5000,
        lambda: [f"{number:02000}" for number in range(1000)] * 10,
        lambda: [list(range(900)) for _ in range(200)],
        lambda: nested(lambda part: (part, part), 8),
    ],
)
def test_a_value_with_moderate_sharing_is_stored(make: Callable[[], Any]) -> None:
    value = make()
    pieces, flags = CODEC.encode_buffers(value)
    assert CODEC.decode(joined(pieces), flags) == value
