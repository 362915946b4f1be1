"""The log, the listings and the explanations show what the cache does with each call."""

from __future__ import annotations

import dataclasses
import logging
from pathlib import Path
from typing import Any

import pytest

from tests.harness.projects import Project
from tiercluster import Client

SHOP = """
import os, threading
from caches import cache

RATE = 2

@cache.cached
def price(amount, password=None):
    return amount * RATE

@cache.batched
def prices(amounts):
    return [amount * RATE for amount in amounts]

@cache.cached
def count_lines(name):
    with open(name) as file:
        return len(file.readlines()) * RATE, os.getenv("SHOP_REGION")
"""


@dataclasses.dataclass
class Parameters:
    depth: int
    rate: float
    owner: str


def lines_of_calls(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if record.name == "tiercluster.calls"]


def test_each_call_logs_one_line_at_the_level_debug(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    shop = project.load(SHOP)
    caplog.set_level(logging.INFO)
    shop.price(1, password="hunter2")
    assert lines_of_calls(caplog) == []

    caplog.set_level(logging.DEBUG)
    shop.price(1, password="hunter2")
    shop.RATE = 3
    shop.price(1, password="hunter2")
    shop.prices([1])
    shop.prices([1])
    assert lines_of_calls(caplog) == [
        "app.price(amount=1, password=***): hit",
        "app.price(amount=1, password=***): miss, changed: global app.RATE",
        "app.prices: hit for 0 of 1 items; first miss, never computed",
        "app.prices: hit for 1 of 1 items",
    ]


@pytest.mark.parametrize(
    ("argument", "preview"),
    [
        ({"depth": 3, "rate": 0.1 + 0.2, "early": True}, "{depth: 3, rate: 0.3, early: True}"),
        ({"depth": 3, "pin": 1234, "user": "ada"}, "{depth: 3, ...}"),
        ({"tree": {"depth": 3, "user": "ada"}}, "{tree: {depth: 3, ...}}"),
        ({"ada@example.org": 3}, "<dict of 1>"),
        (Parameters(3, 0.5, "ada"), "Parameters(depth=3, rate=0.5, ...)"),
    ],
)
def test_a_listing_shows_the_numbers_of_a_record_and_none_of_its_text(
    cache: Client, argument: Any, preview: str
) -> None:
    train = cache.cached(lambda options: 1)
    train(argument)
    assert [result.arguments for result in train.results()] == [f"options={preview}"]


def test_an_explanation_lists_the_inputs_of_a_result(project: Project, tmp_path: Path) -> None:
    orders = tmp_path / "orders.txt"
    orders.write_text("tea\n")
    shop = project.load(SHOP)
    shop.count_lines(str(orders))

    inputs = shop.count_lines.explain(str(orders)).inputs
    assert {"argument name", "function app.count_lines", "global app.RATE"} < set(inputs)
    assert "environment variable SHOP_REGION" in inputs
    assert any(name.startswith("file ") and name.endswith("orders.txt") for name in inputs)


def test_a_global_that_differs_in_each_run_is_reported_once(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    for rate in (1, 2, 3, 4):
        assert len(caplog.messages) == (1 if rate == 4 else 0)
        shop = project.load(SHOP.replace("RATE = 2", f"RATE = {rate}"))
        shop.price(1)
        shop.price(2)

    (warning,) = caplog.messages
    assert "app.price has never had a cache hit, because the global app.RATE" in warning
    assert "untracked=['RATE']" in warning.replace('"', "'")
