"""State that a pickle, a flag or a private name hides is an input like any other."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy
import pandas
import pyarrow
import pytest

from tests.harness.projects import Project
from tiercluster import Client
from tiercluster.errors import SerializationError
from tiercluster.memoize.keys import code_hashes

KIT = """
    import os, pathlib, threading

    class Store:
        def __init__(self, root):
            self.root = root

        def read(self):
            return [file.read_text() for file in sorted(pathlib.Path(self.root).iterdir())]

    class Part:
        def __init__(self, value):
            self.value = value

    class Model:
        def __init__(self):
            self.size, self.blanked = 1, 1
            self._mode, self._part, self._cache = 1, Part(1), {}
            self._pid, self._pool = os.urandom(4), [Part(threading.Lock())]

        def __getstate__(self):
            return {"size": self.size, "blanked": None}
"""
LIBRARY = {"kit.py": KIT, "kit.dist-info/RECORD": "kit.py,,"}
READERS = """
    import functools, threading
    import kit
    from caches import RUNS, cache

    class Session:
        def __init__(self):
            self.name = "shop"
            self.local = threading.local()

        def __reduce__(self):
            return Session, ()

    given = $value

    @functools.cache
    def load():
        return $value

    def read(x):
        return $read

    @cache.cached
    def of_argument(x):
        RUNS.append(1)
        return read(x)

    @cache.cached
    def of_global():
        RUNS.append(1)
        return read(given)

    @cache.cached
    def of_helper():
        RUNS.append(1)
        return read(load())

    def change(x):
        $change
"""


def call_and_value(app: Any, where: str) -> tuple[Any, Any]:
    """Return a call of the cached function that reads the value there, and the value's getter."""
    return {
        "argument": (lambda: app.of_argument(app.given), lambda: app.given),
        "global": (app.of_global, lambda: app.given),
        "helper": (app.of_helper, app.load),
    }[where]


@pytest.mark.parametrize("where", ["argument", "global", "helper"])
@pytest.mark.parametrize(
    ("value", "read", "change"),
    [
        ("kit.Model()", "x._mode", "x._mode = 2"),
        ("kit.Model()", "x._part.value", "x._part.value = 2"),
        ("kit.Model()", "x.blanked", "x.blanked = 2"),
        ("('name', kit.Part(1))", "x[1].value", "x[1].value = 2"),
        ("Session()", "getattr(x.local, 'user', 1)", "x.local.user = 2"),
    ],
)
def test_a_change_outside_the_pickle_is_noticed(
    project: Project, where: str, value: str, read: str, change: str
) -> None:
    app = project.load(READERS, LIBRARY, value=value, read=read, change=change)
    call, get_value = call_and_value(app, where)
    assert (call(), call(), app.RUNS) == (1, 1, [1])
    app.change(get_value())
    assert call() == 2


def test_a_library_s_handles_and_caches_outside_its_pickle_cause_no_miss(project: Project) -> None:
    app = project.load(READERS, LIBRARY, value="kit.Model()", read="1", change="x._cache[1] = 1")
    other = app.kit.Model()
    app.change(other)
    assert app.of_argument.key_for(other) == app.of_argument.key_for(app.given)


@pytest.mark.parametrize("library", ["numpy", "pyarrow"])
def test_large_read_only_data_is_checked_for_changes_through_another_view(
    project: Project, library: str
) -> None:
    app = project.load(READERS, LIBRARY, value="None", read="str(x[0])", change="pass")
    array = numpy.zeros(2**20, "u1")
    writable = array.view()
    array.flags.writeable = False
    app.given = array if library == "numpy" else pyarrow.array(array)

    assert app.of_global() == "0"
    writable[0] = 1
    assert app.of_global() == "1"


@pytest.mark.parametrize("make", [pandas.Timestamp, lambda n: pandas.array([n])])
def test_a_private_attribute_of_a_pandas_value_is_not_dropped(cache: Client, make: Any) -> None:
    def labelled(label: str) -> Any:
        value = make(1)
        vars(value)["_label"] = label
        return value

    read = cache.cached(lambda value: vars(value)["_label"])
    assert [read(labelled("a")), read(labelled("b"))] == ["a", "b"]
    with pytest.raises(SerializationError, match="'_label' would be lost"):
        cache.set("key", labelled("a"))


@pytest.mark.parametrize("cache", ["local"], indirect=True)  # which has a secret for pickles
@pytest.mark.parametrize("count", [1, 100])
def test_a_result_keeps_its_type_arguments(project: Project, count: int) -> None:
    program = """
        from dataclasses import dataclass
        from typing import Generic, TypeVar
        from caches import RUNS, cache

        T = TypeVar("T")

        @dataclass
        class Box(Generic[T]):
            content: T

        @cache.cached
        def f(count):
            RUNS.append(count)
            return [Box[int](n) for n in range(count)]
    """
    app = project.load(program)
    app.f(count)
    assert (app.f(count)[-1].__orig_class__, app.RUNS) == (app.Box[int], [count])


def test_a_function_may_look_at_a_future_in_a_global(project: Project) -> None:
    """A future has an instance dict that `vars` cannot read, and so does a `TypeVar`."""
    program = """
        import asyncio
        from caches import cache

        LOOP = asyncio.new_event_loop()
        READY = LOOP.create_future()
        LOOP.close()

        @cache.cached(hash_by={asyncio.Future: lambda future: future.done()})
        def is_ready():
            return READY.done()
    """
    app = project.load(program)
    assert not app.is_ready()
    app.READY.set_result(None)
    assert app.is_ready()


def test_windows_has_results_of_its_own(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    runs = []
    for is_windows in (False, True, True):
        monkeypatch.setattr(code_hashes, "IS_WINDOWS", is_windows)
        app = project.load(READERS, LIBRARY, value="1", read="x", change="pass")
        app.of_global()
        runs.append(len(app.RUNS))
    assert runs == [1, 1, 0]


@pytest.mark.parametrize("where", ["argument", "global"])
def test_a_folder_that_a_library_s_object_names_is_an_input(
    project: Project, tmp_path: Path, where: str
) -> None:
    (folder := tmp_path / "rows").mkdir()
    (folder / "a").write_text("1")
    app = project.load(READERS, LIBRARY, value="None", read="x.read()", change="pass")
    app.given = app.kit.Store(str(folder))
    call, _ = call_and_value(app, where)

    assert (call(), call(), app.RUNS) == (["1"], ["1"], [1])
    (folder / "a").write_text("2")
    assert call() == ["2"]
    (folder / "b").write_text("3")
    assert call() == ["2", "3"]


@pytest.mark.linux
def test_a_rebuilt_extension_of_the_user_s_is_a_miss(project: Project, tmp_path: Path) -> None:
    program = """
        import fast._bisect
        from caches import RUNS, cache

        @cache.cached
        def f():
            RUNS.append(1)
            return fast._bisect.bisect_left([1, 2], 2)
    """
    original = Path(pytest.importorskip("_bisect").__file__)
    runs = []
    for number, padding in enumerate((b"", b"", b"rebuilt")):
        (folder := tmp_path / f"build{number}").mkdir()
        (folder / original.name).write_bytes(original.read_bytes() + padding)
        os.utime(folder / original.name, (0, 0))
        app = project.load(program, {"fast/__init__.py": f"__path__.append({str(folder)!r})"})
        app.f()
        runs.append(len(app.RUNS))
    assert runs == [1, 0, 1]
