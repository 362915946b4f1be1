"""A result is not stored if the function has changed an argument, unless that was only a cache."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import numpy
import pytest
from PIL import Image

from tests.harness.projects import Project
from tiercluster import Client
from tiercluster.common.recent import Recent
from tiercluster.memoize.hashing import changes
from tiercluster.memoize.keys.argument_hashes import ArgumentHasher

Log = pytest.LogCaptureFixture
SHOP = """
import functools, random, time
class Shop:
    def __init__(self):
        self.rate = 2
        self.weights = self._fitted = self._model = self._rows = None
        self._cache, self._squares, self._nodes, self._ids = {}, {}, {}, {}
    @functools.cached_property
    def total(self): return [self.rate]
    def remembered(self, n):
        self._cache[n] = n
    def square(self, n):
        if n not in self._squares: self._squares[n] = n * n
        return self._squares[n]
    def model(self, n):
        if self._model is None: self._model = [self.rate]
        return self._model
    def rows(self, n):
        if self._rows is None: self._rows = iter([])
    def late(self, n):
        if not hasattr(self, '_late'): self._late = self.rate
    def set_rate(self, n): self.rate = n; self._model = None
    def fit(self, n):
        if self._fitted is None: self._fitted = n
    def add_node(self, n):
        if n not in self._nodes: self._nodes[n] = {}
    def number(self, n):
        if n not in self._ids: self._ids[n] = len(self._ids)
        return self._ids[n]
    def stamp(self, n): self._used_at = time.monotonic()
"""
FILLS = ["x.total", "x.remembered(n)", "x.square(n)", "x.model(n)", "x.rows(n)", "x.late(n)"]


@pytest.fixture(autouse=True)
def no_fills(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changes, "_fills", Recent(9))


def shop(project: Project, use: str, *, is_library: bool = False) -> Any:
    program = """
        import kit
        from caches import RUNS, cache

        given = kit.Shop()

        @cache.cached
        def f(x, n):
            RUNS.append(n)
            $use
            return n
    """
    files = {"kit.py": SHOP}
    if is_library:
        files["kit.dist-info/RECORD"] = "kit.py,,"
    return project.load(program, files, use=use)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_library", [False, True])
@pytest.mark.parametrize("use", FILLS)
def test_an_object_whose_cache_was_filled_keeps_its_key(
    project: Project, caplog: Log, monkeypatch: pytest.MonkeyPatch, use: str, is_library: bool
) -> None:
    for runs in ([1, 2], []):
        monkeypatch.setattr(changes, "_fills", Recent(9))  # as in a new process
        app = shop(project, use, is_library=is_library)
        assert [app.f(app.given, n) for n in (1, 2, 1)] == [1, 2, 1]
        assert (app.RUNS, caplog.messages) == (runs, [])


@pytest.mark.parametrize("use", ["given.square(n)", "given.model(n)", "given.stamp(n)"])
def test_so_does_a_library_s_object_in_a_global(project: Project, caplog: Log, use: str) -> None:
    app = shop(project, use, is_library=True)
    assert [app.f(0, n) for n in (1, 2, 1)] == [1, 2, 1]
    assert (app.RUNS, caplog.messages) == ([1, 2], [])


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_library", [False, True])
@pytest.mark.parametrize(
    "use",
    [
        *("x.weights = n", "x.total = n", "x.set_rate(n)", "x.fit(n)", "x.add_node(n)"),
        *("x.number(n)", "x.rate = iter([])", "x._model.append(n)"),
    ],
)
def test_a_change_is_not_stored_and_is_named(
    project: Project, caplog: Log, use: str, is_library: bool
) -> None:
    app = shop(project, use, is_library=is_library)
    shops = [app.kit.Shop() for _ in range(3)]
    for instance in shops:
        instance.model(0)
    assert [app.f(instance, 1) for instance in shops[:2]] == app.RUNS == [1, 1]
    (warning,) = caplog.messages
    assert "modified its argument 'x'" in warning
    assert "not stored: it modified its argument 'x'" in str(app.f.explain(shops[2], 1))


@pytest.mark.parametrize("name", ["total", "_model", "_cache"])
def test_a_cache_that_the_program_has_assigned_counts(project: Project, name: str) -> None:
    app = shop(project, "x.total, x.model(n), x.remembered(n)")
    app.f(app.given, 1)
    keys = {app.f.key_for(app.given, 1)}
    for value in (7, 8):
        setattr(app.given, name, {1: value})
        keys.add(app.f.key_for(app.given, 1))
    assert len(keys) == 3


def test_equal_objects_that_were_filled_differently_are_told_apart(project: Project) -> None:
    app = shop(project, "x._cache['last'] = n")
    one, other = app.kit.Shop(), app.kit.Shop()
    app.f(one, 1)
    app.f(other, 2)
    assert app.f.key_for(one, 3) != app.f.key_for(other, 3)


def test_an_invalidation_finds_an_object_however_it_was_used(project: Project) -> None:
    app = shop(project, "pass")
    app.f(app.given, 1)
    app.given.square(3)
    app.given.rows(0)
    assert app.f.invalidate(app.given, 1)


def test_a_fill_that_was_forgotten_costs_a_miss(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "_fills", Recent(1))
    app = shop(project, "x.square(n)")
    assert [app.f(app.given, n) for n in (1, 2, 1)] == app.RUNS


def test_a_generator_that_was_drawn_from_has_changed(cache: Client) -> None:
    draw = cache.cached(lambda rng: rng.random())
    for _ in range(2):
        given, plain = numpy.random.default_rng(0), numpy.random.default_rng(0)
        assert [draw(given), given.random()] == [plain.random(), plain.random()]


def test_a_batch_that_changes_an_item_is_not_stored(cache: Client, caplog: Log) -> None:
    last = cache.batched(lambda stacks: [stack.pop() for stack in stacks])
    for _ in range(2):
        assert (last(stacks := [[1], [2]]), stacks) == ([1, 2], [[], []])
    assert ["argument 'stacks'" in warning for warning in caplog.messages] == [True]


@pytest.mark.parametrize(("start", "end"), [(0, 1), (0, 3), (2, 0), (0, 9)])
def test_a_hit_leaves_a_stream_where_the_run_did(cache: Client, start: int, end: int) -> None:
    move = cache.cached(lambda stream: stream.seek(end))
    for is_hit in False, True:
        stream = io.BytesIO(b"abc")
        stream.seek(start)
        assert bool(move.explain(stream)) == is_hit
        assert (move(stream), stream.tell()) == (end, end)


def test_an_uploaded_image_is_cached(cache: Client) -> None:
    Image.new("L", (2, 3)).save(upload := io.BytesIO(), "png")
    size_of = cache.cached(lambda stream: Image.open(stream).size)
    assert size_of(io.BytesIO(upload.getvalue())) == (2, 3)
    assert size_of.explain(io.BytesIO(upload.getvalue()))


def test_a_stored_number_without_a_position_means_the_end_of_the_stream(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ArgumentHasher, "find_streams_read", lambda *_, **__: (0,))
    read = cache.cached(lambda stream: stream.read())
    read(io.BytesIO(b"ab"))
    assert read.explain(stream := io.BytesIO(b"ab"))
    assert (read(stream), stream.tell()) == (b"ab", 2)


def test_a_hit_uses_up_the_streams_that_the_run_has_read(cache: Client) -> None:
    read_second = cache.cached(lambda first, second: second.read())
    for _ in range(2):
        streams = io.BytesIO(b"ab"), io.StringIO("cd")
        assert read_second(*streams) == "cd"
        assert [stream.tell() for stream in streams] == [0, 2]
    assert read_second.explain(io.BytesIO(b"ab"), io.StringIO("cd")).reason == "hit"


def test_a_batch_that_reads_streams_is_not_stored(cache: Client, caplog: Log) -> None:
    read_all = cache.batched(lambda streams: [stream.read() for stream in streams])
    for _ in range(2):
        assert (read_all([stream := io.BytesIO(b"ab")]), stream.tell()) == ([b"ab"], 2)
    assert "getvalue()" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["png", "jpg", "gif"])
def test_an_image_may_be_loaded_but_not_painted(cache: Client, tmp_path: Path, suffix: str) -> None:
    Image.new("L", (2, 2)).save(path := tmp_path / f"dot.{suffix}")
    read = cache.cached(lambda image: image.getpixel((0, 0)))
    paint = cache.cached(lambda image: image.putpixel((0, 0), 9))
    with Image.open(path) as image:
        read(image)
        assert read.explain(image)
    with Image.open(path) as image:
        paint(image)
    with Image.open(path) as image:
        assert (bool(read.explain(image)), bool(paint.explain(image))) == (True, False)


UNSORTED = "sparse.csr_array(([1.0, 2.0], [1, 0], [0, 2]))"


@pytest.mark.parametrize(
    ("value", "use"),
    [
        (UNSORTED, "x.max()"),
        ("spatial.Delaunay([[0, 0], [0, 1], [1, 0]])", "x.find_simplex([0, 0])"),
        ("spatial.KDTree([[n] for n in range(50)])", "x.query([0])"),
    ],
)
@pytest.mark.slow
def test_scipy_s_objects_hit_after_a_use(
    project: Project, caplog: Log, value: str, use: str
) -> None:
    program = """
        from scipy import sparse, spatial
        from caches import RUNS, cache

        first, second = $value, $value

        @cache.cached
        def f(x):
            RUNS.append(x)
            $use
            return 0
    """
    app = project.load(program, value=value, use=use)
    app.f(app.first)
    app.f(app.second)
    assert (len(app.RUNS), caplog.messages) == (1, [])


def test_the_order_within_a_sparse_matrix_counts_and_is_left_alone(project: Project) -> None:
    program = """
        from scipy import sparse
        from caches import cache

        given = $matrix

        @cache.cached
        def f(x):
            return 0
    """
    app = project.load(program, matrix=UNSORTED)
    held = set(vars(app.given))
    before = app.f.key_for(app.given)
    assert (set(vars(app.given)), list(app.given.indices)) == (held, [1, 0])
    assert app.f.key_for(app.given.sorted_indices()) != before
