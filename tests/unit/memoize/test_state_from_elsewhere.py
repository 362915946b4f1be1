"""Inputs count that reach a function through a checkpoint, a query, a pool or a setting."""

from __future__ import annotations

import json
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import numpy
import polars
import pytest

from tests.harness.projects import Project
from tiercluster.memoize.inputs.generators import OPAQUE_GENERATORS

PROGRAM = """
import duckdb, json, numpy, polars, queue
from caches import cache

JOBS = queue.SimpleQueue()

@cache.cached
def draw():
    return numpy.random.rand()

@cache.cached
def collect(query):
    return query.collect()["x"].to_list()

@cache.cached
def absolute(pool):
    return pool.submit(abs, -1).result()

@cache.cached(hash_by={queue.SimpleQueue: lambda jobs: "jobs"})
def enqueue():
    JOBS.put(1)

@cache.cached
def load():
    with open("settings.json") as file:
        settings = json.load(file)
    return duckdb.read_csv(settings["folder"] + "/" + settings["name"] + ".csv").fetchall()
"""


def test_a_generator_that_is_restored_from_a_checkpoint_counts_as_seeded(project: Project) -> None:
    app = project.load(PROGRAM)
    numpy.random.set_bit_generator(numpy.random.MT19937())
    try:
        for seed in (1, 2):
            numpy.random.set_state(numpy.random.RandomState(seed).get_state())
            assert app.draw() == numpy.random.RandomState(seed).rand()
    finally:
        numpy.random.set_bit_generator(numpy.random.MT19937())


def test_a_lazy_shuffle_depends_on_the_seed_of_polars(project: Project) -> None:
    seeder = OPAQUE_GENERATORS["polars"].seeder  # this file must not mention it
    app = project.load(f"{PROGRAM}\nseed = polars.{seeder}")
    query = polars.LazyFrame({"x": range(30)}).select(polars.col("x").shuffle())
    first, second = (app.seed(seed) or app.collect(query) for seed in (1, 2))
    assert first != second


def test_a_pool_with_an_initializer_is_not_taken_for_any_other(project: Project) -> None:
    app = project.load(PROGRAM)
    with ProcessPoolExecutor(1, get_context("spawn"), initializer=int) as pool:
        app.absolute(pool)
        assert app.absolute.explain(pool).reason == "not stored"


def test_work_for_a_simple_queue_is_not_stored(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    project.load(PROGRAM).enqueue()
    assert "workers:threads" in caplog.text


def test_a_folder_counts_that_a_setting_names_by_a_plain_word(
    project: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "work/tables").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")
    Path("settings.json").write_text(json.dumps({"folder": "tables", "name": "a"}))
    app = project.load(PROGRAM)
    for number in (1, 22):
        Path("tables/a.csv").write_text(f"x\n{number}\n")
        assert app.load() == [(number,)]
    assert app.load.explain().reason == "hit"
