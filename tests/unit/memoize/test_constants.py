"""A constant is hashed once and known by identity, while its code and files still count."""

from __future__ import annotations

import gc
import weakref
from typing import Any

import pytest

from tests.harness.projects import Project, fill
from tiercluster import Client, constant
from tiercluster.memoize.hashing.columns import SLICE_CHARS
from tiercluster.memoize.hashing.constants import DECLARED_CONSTANTS, MAX_HELD

Log = pytest.LogCaptureFixture
MODEL = """
    import functools
    from caches import RUNS, cache
    from tiercluster import constant

    class Model:
        def __init__(self, weight):
            self.weight = weight
            self.calls = 0

        def encode(self, x):
            RUNS.append(x)
            self.calls += 1
            return x * self.weight + 0

    model = constant(Model(2))

    $use
"""
# The ways in which a function f(x) can get at the model.
PLACES = {
    "global": "f = cache.cached(lambda x: model.encode(x))",
    "argument": """
        encode = cache.cached(lambda model, x: model.encode(x))
        f = lambda x: encode(model, x)
    """,
    "self": """
        class Service:
            @cache.cached
            def encode(self, x): return self.model.encode(x)
        service = Service()
        service.model = model
        f = service.encode
    """,
    "closure": "f = (lambda model: cache.cached(lambda x: model.encode(x)))(model)",
    "partial": """
        bound = functools.partial(model.encode)
        f = cache.cached(lambda x: bound(x))
    """,
    "in a dict": """
        G = {1: model}
        f = cache.cached(lambda x: G[x].encode(x))
    """,
    "among many": """
        G = [*map(Model, range(40)), model]
        f = cache.cached(lambda x: list(G)[-1].encode(x))
    """,
    "part": """
        G = constant({1: Model(model.weight)})
        f = cache.cached(lambda x: G[x].encode(x))
    """,
    "batched": """
        encode = cache.batched(lambda xs: [*map(model.encode, xs)])
        f = lambda x: encode([x])[0]
    """,
}


@pytest.fixture
def key_for(cache: Client) -> Any:
    return cache.cached(lambda value: None).key_for


@pytest.mark.slow_after_first
@pytest.mark.parametrize("place", PLACES)
def test_use_keeps_the_key_but_other_contents_or_code_do_not(
    project: Project, caplog: Log, place: str
) -> None:
    program = fill(MODEL, use=PLACES[place])
    for runs in ([1], []):
        app = project.load(program)
        assert (app.f(1), app.f(1), app.RUNS) == (2, 2, runs)
    assert not caplog.messages
    assert project.load(program.replace("Model(2)", "Model(3)")).f(1) == 3
    assert project.load(program.replace("+ 0", "+ 5")).f(1) == 7


@pytest.mark.parametrize("place", ["global", "argument", "in a dict"])
def test_a_second_declaration_hashes_again(project: Project, place: str) -> None:
    app = project.load(MODEL, use=PLACES[place])
    assert app.f(1) == 2
    app.model.weight = 3
    assert app.f(1) == 2
    assert constant(app.model) is app.model
    assert app.f(1) == 3


def test_a_declaration_reads_the_constants_inside_anew(key_for: Any) -> None:
    outer = constant([constant([1])])
    before = key_for(outer)
    outer[0].append(2)
    assert before != key_for(constant(outer)) == key_for(constant([[1, 2]]))


def test_a_global_can_be_declared_after_a_call(project: Project) -> None:
    program = """
        from caches import cache
        from tiercluster import constant

        weights = $value

        @cache.cached
        def f():
            return sum(weights)
    """
    declared = project.load(program, value="constant([1])").f.key_for()
    app = project.load(program, value="[1]")
    app.f()
    constant(app.weights)
    assert app.f.key_for() == declared


@pytest.mark.parametrize("kind", [list, set, tuple, lambda items: str(items) * SLICE_CHARS])
def test_a_new_value_at_an_old_address_has_its_own_key(key_for: Any, kind: Any) -> None:
    keys = set()
    for number in range(5):
        keys.add(key_for(constant(kind([number]))))
        keys.add(key_for(kind([number + 5])))
    assert len(keys) == 10


@pytest.mark.slow_after_first
@pytest.mark.parametrize("collect", [int, gc.collect], ids=["guarded", "after a collection"])
def test_the_holder_of_a_constant_is_still_checked(project: Project, collect: Any) -> None:
    use = """
        G = {"a": [model, 0]}
        f = cache.cached(lambda: [*map(str, G["a"])][1])
    """
    app = project.load(MODEL, use=use)
    assert app.f() == "0"
    collect()
    app.G["a"][1] = 1
    assert app.f() == "1"
    collect()
    app.G["a"] = [app.model, 2]
    assert app.f() == "2"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("place", ["global", "argument", "partial", "in a dict"])
def test_a_dropped_model_is_freed(project: Project, place: str) -> None:
    app = project.load(MODEL, use=PLACES[place])
    app.f(1)
    address = id(app.model)
    app.model = app.bound = app.G = None
    gc.collect()
    assert address not in DECLARED_CONSTANTS


@pytest.mark.slow
def test_a_hook_that_refers_to_its_model_does_not_keep_it_alive() -> None:
    class Model:
        def __init__(self) -> None:
            self.hook = lambda: self

    model = weakref.ref(constant(Model()))
    gc.collect()
    assert model() is None


def test_a_dropped_list_is_freed_at_the_next_miss_or_declaration(cache: Client) -> None:
    for release in (constant, cache.cached(lambda x: x)):
        member = weakref.ref(constant([{1}])[0])
        release(0)
        assert member() is None


@pytest.mark.slow
def test_the_oldest_of_too_many_lists_is_checked_again(key_for: Any) -> None:
    lists = [constant([number]) for number in range(MAX_HELD + 1)]
    assert key_for(lists[0]) == key_for([0])
    assert key_for(lists[1]) != key_for([1])


def test_its_files_count_in_any_checkout(project: Project) -> None:
    program = """
        from pathlib import Path
        from caches import cache
        from tiercluster import constant

        files = constant([Path(__file__).with_name("a.txt")])

        @cache.cached
        def f():
            return len(files)
    """
    key = project.load(program, {"a.txt": "1"}).f.key_for()
    app = project.load(program, {"a.txt": "1"})
    assert app.f.key_for() == key
    app.files[0].write_text("22")
    assert app.f.key_for() != key


def test_its_environment_variables_count(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    program = """
        import pytest
        from caches import cache
        from tiercluster import constant

        options = constant(pytest.param("${SHOP_RATE}"))  # any object of a library

        @cache.cached
        def f():
            return len(options)
    """
    app = project.load(program)
    key = app.f.key_for()
    monkeypatch.setenv("SHOP_RATE", "2")
    assert app.f.key_for() != key


def test_a_rotated_secret_in_it_hits_with_a_warning(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: Log
) -> None:
    program = """
        import os
        from caches import cache
        from tiercluster import constant

        model = constant([os.environ["SHOP_API_KEY"]])

        @cache.cached
        def f():
            return len(model)
    """
    for secret in ("sk-1a2B3c4D5e6F7g8H9i0JkL", "sk-9z8Y7x6W5v4U3t2S1r0QpO"):
        monkeypatch.setattr("tiercluster.memoize.hashing.secrets._firsts", {})  # a new process
        monkeypatch.setenv("SHOP_API_KEY", secret)
        project.load(program).f()
    assert "SHOP_API_KEY" in caplog.text


def test_a_rule_in_hash_by_still_applies_inside(cache: Client) -> None:
    versions = iter(range(9))
    f = cache.cached(hash_by={bytearray: lambda _: next(versions)})(lambda value: None)
    tables = constant([bytearray()])
    assert f.key_for(tables) != f.key_for(tables)


def test_a_value_without_a_hash_stays_undeclared_with_one_warning(caplog: Log) -> None:
    value = constant(list[object]())
    value.append(number for number in range(3))
    assert constant(value) is constant(value) is value
    assert id(value) not in DECLARED_CONSTANTS
    (warning,) = caplog.messages
    assert warning.startswith("tiercluster.constant has no effect on a value that cannot be hashed")
    assert "generator" in warning
