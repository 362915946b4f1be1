"""An object that occurs twice in a result is still one object after a hit."""

from __future__ import annotations

import uuid
from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import date
from typing import Any

import cbor2
import numpy
import pandas
import pydantic
import pytest

from tests.harness.pickled_results import SECRET
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client
from tiercluster.errors import SerializationError
from tiercluster.memoize.caveats import Caveats
from tiercluster.memoize.pickles.result_codec import ResultCodec
from tiercluster.values.converter import NAMED
from tiercluster.values.encodings import Encoding
from tiercluster.values.identities import find_repeated_objects


@dataclass(eq=False)
class Town:
    name: str


@dataclass(slots=True)
class Shelf:
    items: list[int]


class Order(pydantic.BaseModel):
    lines: Any


MAKERS: dict[str, Callable[[], Any]] = {
    "list": lambda: [1],
    "dict": lambda: {"a": 1},
    "set": lambda: {"a"},
    "ordered dict": lambda: OrderedDict(a=1),
    "bytearray": lambda: bytearray(b"a"),
    "dataclass": lambda: Town("Ely"),
    "slots": lambda: Shelf([1]),
    "model": lambda: Order(lines=[1]),
    "array": lambda: numpy.arange(3),
    "frame": lambda: pandas.DataFrame({"a": [1], "b": ["x"]}),
}


@pytest.fixture(scope="module", params=[SECRET, None], ids=["with a secret", "without"])
def client(served: ServedCluster, request: pytest.FixtureRequest) -> Iterator[Client]:
    with Client(served.address, timeout=WAIT_TIMEOUT_S, hmac_key=request.param) as client:
        yield client


def after_hit(client: Client, value: Any) -> Any:
    """Return what the second call of a function gives, if its first call has returned `value`."""
    results = [value]
    load = client.namespaced(uuid.uuid4().hex).cached(key="result")(lambda: results.pop())
    load()
    return load()  # A second run would raise IndexError.


@pytest.mark.parametrize("kind", MAKERS)
def test_an_object_stays_one_and_an_equal_object_stays_another(client: Client, kind: str) -> None:
    shared = MAKERS[kind]()
    first, nested, equal = after_hit(client, (shared, {"again": (shared,)}, MAKERS[kind]()))
    assert first is nested["again"][0]
    assert first is not equal


@pytest.mark.parametrize("kind", ["list", "dict", "dataclass", "array"])
def test_one_row_of_a_long_list_stays_the_row_in_an_index(client: Client, kind: str) -> None:
    rows = [MAKERS[kind]() for _ in range(200)]
    rows, index = after_hit(client, (rows, {"best": rows[77]}))
    assert [row is index["best"] for row in rows].count(True) == 1
    assert index["best"] is rows[77]


def test_the_nodes_of_a_graph_stay_the_keys_of_its_edges(client: Client) -> None:
    towns = [Town("Ely"), Town("Rye")]
    towns, roads = after_hit(client, (towns, {towns[0]: {towns[1]}, towns[1]: set()}))
    assert roads == {towns[0]: {towns[1]}, towns[1]: set()}


def test_attributes_and_cells_keep_what_they_share(client: Client) -> None:
    items = [1]
    cells = pandas.DataFrame({"items": [items, items]})
    shelves, order, cells = after_hit(
        client, ([Shelf(items) for _ in range(50)], Order(lines=items), cells)
    )
    assert shelves[0].items is shelves[49].items is order.lines
    assert cells["items"][0] is cells["items"][1] is order.lines


def test_immutable_parts_and_the_insides_of_tables_are_not_reported() -> None:
    frame = pandas.DataFrame({"a": [1]})
    parts = [(1, "a"), date(2026, 1, 1), frozenset("a"), numpy.float32(1), pandas.Timestamp(0)]
    records = [make() for make in MAKERS.values() for _ in range(2)]
    assert not find_repeated_objects([*parts, *parts, frame, frame["a"], frame[:], *records])


def test_a_forged_copy_cannot_stand_for_a_larger_object() -> None:
    copies = [cbor2.CBORTag(NAMED, ["same", 0, items]) for items in ([1] * 50, [])]
    codec = ResultCodec(None, Caveats("f", source=None), check_for_losses=True)
    with pytest.raises(SerializationError, match="copies of an object differ"):
        codec.decode(cbor2.dumps(copies), Encoding.CBOR)
