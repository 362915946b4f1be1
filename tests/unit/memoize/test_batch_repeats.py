"""Equal items of a batch share one run only if that run leaves its inputs alone."""

from __future__ import annotations

import io
import random
from collections.abc import Callable
from copy import deepcopy
from typing import Any

import pytest

from tests.harness.memory_node import Memory

from .batched import Batched

pytestmark = pytest.mark.usefixtures("lenient")


def read(streams: list[Any]) -> list[Any]:
    return [stream.read(2) for stream in streams]


def draw(generators: list[Any]) -> list[Any]:
    return [generator.random() for generator in generators]


def pop(stacks: list[Any]) -> list[Any]:
    return [stack.pop() for stack in stacks]


@pytest.mark.parametrize(
    ("function", "item"),
    [(read, io.BytesIO(b"abcdefghijklmnop")), (draw, random.Random(1)), (pop, list(range(9)))],
)
def test_each_of_several_equal_items_is_advanced(
    memory: Memory, function: Callable[[list[Any]], list[Any]], item: Any
) -> None:
    twin = deepcopy(item)
    items = [deepcopy(item), twin, twin, deepcopy(item), twin]
    plain_items = deepcopy(items)

    batched = Batched(memory, function)
    for _ in range(2):
        assert batched(items) == function(plain_items)


def test_equal_items_that_the_function_leaves_alone_are_computed_once(memory: Memory) -> None:
    batched = Batched(memory, lambda stacks: [len(stack) for stack in stacks])
    assert (batched([[1], [1]]), batched.batches) == ([1, 1], [[[1]]])
