"""Deriving a key runs none of the program's code that the call would not, and changes no state."""

from __future__ import annotations

import io
import os
import random
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from PIL import Image

from tests.harness.projects import Project
from tiercluster import Client
from tiercluster.errors import SerializationError

from .programs import program


def test_the_random_numbers_after_a_seed_stay_the_same(cache: Client) -> None:
    state = random.getstate()
    function = cache.cached(ttl=60, stale=1, lock=True)(lambda: 0)
    function(), function()
    assert random.getstate() == state


LAZY = """
import importlib.util, sys
spec = importlib.util.find_spec('rates')
spec.loader = importlib.util.LazyLoader(spec.loader)
rates = sys.modules['rates'] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(rates)
"""
KIT = "def __getattr__(name):\n from rates import N\n return N"
SOMETIMES = {
    "branch": ("", "if x:\n  import rates\n  return rates.N"),
    "early return": ("", "if not x: return None\n from rates import N\n return N"),
    "handler": ("", "try: 1 / (1 - x)\n except ArithmeticError:\n  import rates\n  return rates.N"),
    "helper": ("def get():\n import rates\n return rates.N", "return get() if x else None"),
    "submodule": ("import box", "if x:\n  from box import inner\n  return inner.N"),
    "lazy module": (LAZY, "return rates.N if x else None"),
    "module's __getattr__": ("import kit", "return kit.N if x else None"),
}


def with_rates(project: Project, source: str, n: int) -> Any:
    rates = f"import app\napp.RUNS.append('import')\nN = {n}"
    others = {"kit.py": KIT, "box/__init__.py": "", "box/inner.py": "from rates import N"}
    return project.load(source, {"rates.py": rates, **others})


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", SOMETIMES)
def test_a_module_that_the_call_may_not_need_is_not_imported_and_still_counts(
    project: Project, kind: str
) -> None:
    for n in (1, 2):
        app = with_rates(project, program(*SOMETIMES[kind]), n)
        assert (app.f(0), app.f(0)) == (None, None)
        assert app.RUNS in ([0], [])
        app.RUNS.clear()
        assert [app.f(1), app.f(1), app.f(1)] == [n] * 3
        assert app.RUNS.count("import") == 1
        assert app.RUNS.count(1) <= (1 if kind in LEARNED else 2)


METHOD = "class Rates:\n def get(self):\n  import rates\n  return rates.N"
LEARNED = {
    **{kind: SOMETIMES[kind] for kind in ("branch", "early return", "helper", "submodule")},
    "loop": ("", "for _ in range(x):\n  import rates\n  return rates.N"),
    "method": (METHOD, "return Rates().get() if x else None"),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", LEARNED)
def test_a_call_that_imports_a_module_hits_in_the_next_process(project: Project, kind: str) -> None:
    for n, runs in ((1, [1, "import"]), (1, ["import"]), (2, ["import", 1]), (2, ["import"])):
        app = with_rates(project, program(*LEARNED[kind]), n)
        assert app.f(0) is None
        assert "import" not in app.RUNS
        app.RUNS.clear()
        assert (app.f(1), app.RUNS) == (n, runs)


def test_what_such_a_module_reads_while_it_is_imported_counts(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    others = {"rates.py": "import os\nN = os.environ['RATE']"}
    for rate in "112":
        monkeypatch.setitem(os.environ, "RATE", rate)
        assert project.load(program(*SOMETIMES["branch"]), others).f(1) == rate


def test_a_result_is_not_stored_for_a_state_that_the_call_has_made(project: Project) -> None:
    body = "if x:\n  import rates\n  seen = rates.SEEN\n  seen.append(x)\n  return len(seen)"
    app = project.load(program("", body), {"rates.py": "SEEN = []"})
    assert [app.f(1), app.f(1)] == [1, 2]


def test_a_call_that_prepares_for_an_import_says_why_it_is_not_stored(project: Project) -> None:
    body = "import sys\n sys.path.extend(())\n import rates\n return rates.N"
    app = with_rates(project, program("", body), 1)
    app.f(1)
    del sys.modules["rates"]
    assert "it imported rates while it was running" in str(app.f.explain(1))


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("above", "body"),
    [
        ("seed = 1", "x += seed\n import rates\n return rates.N"),
        ("", "for _ in range(x): pass\n import rates\n return rates.N"),
        ("", "try: import rates\n except ImportError: return 0\n return rates.N"),
        ("@functools.cache\ndef get():\n import rates\n return rates.N", "return get()"),
        (LAZY, "return rates.N"),
        ("import kit", "return kit.N"),
    ],
)
def test_a_module_that_every_call_imports_counts_from_the_first_call(
    project: Project, above: str, body: str
) -> None:
    apps = (with_rates(project, program(above, body), n) for n in (1, 1, 2))
    assert [(app.f(), app.RUNS.count(0)) for app in apps] == [(1, 1), (1, 0), (2, 1)]


def test_a_module_is_not_imported_before_the_function_has_prepared_for_it(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(os.environ, "MODE", "before")
    source = program("import os", "os.environ['MODE'] = 'set'\n import mode\n return mode.MODE")
    for _ in range(2):
        os.environ["MODE"] = "before"
        app = project.load(source, {"mode.py": "import os\nMODE = os.environ['MODE']"})
        assert app.f() == "set"


def test_an_edit_counts_that_mends_an_import(project: Project) -> None:
    body = "if x:\n  try: import rates\n  except ImportError: return 0\n  return rates.N"
    texts = "import absent", "N = 1"
    assert [project.load(program("", body), {"rates.py": one}).f(1) for one in texts] == [0, 1]


WORKER = """
import multiprocessing
def work(queue):
 import rates
 queue.put(rates.N)
def in_worker():
 context = multiprocessing.get_context('fork')
 queue = context.SimpleQueue()
 for _ in range(1): (worker := context.Process(target=work, args=(queue,))).start()
 worker.join()
 return queue.get()
"""
UNSEEN = {
    "in a worker": (WORKER, "return in_worker()"),
    "failed": ("", "if x:\n  try: from rates import N\n  except ImportError: N = 1\n  return N"),
}


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
@pytest.mark.parametrize("kind", UNSEEN)
def test_a_result_is_not_stored_after_an_import_that_cannot_be_seen(
    project: Project, kind: str
) -> None:
    for n, base in enumerate(("N = 1" if kind == "in a worker" else "", "N = 2"), 1):
        others = {"rates.py": "from base import N", "base.py": base}
        assert project.load(program(*UNSEEN[kind]), others).f(1) == n


def test_an_import_counts_that_only_assigns_a_global(project: Project) -> None:
    above = "get = None\ndef load():\n global get\n from rates import get"
    for n in (1, 2):
        others = {"rates.py": "import base\ndef get(): return base.N", "base.py": f"N = {n}"}
        assert project.load(program(above, "if not get: load()\n return get()"), others).f() == n


def test_a_refresh_replaces_the_result_of_a_call_that_imports(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = program(
        "import os", "if x:\n  import rates\n  return rates.N, os.environb[b'RATE'].decode()"
    )
    for mode, rate, expected in (("on", "1", "1"),) * 2 + (("refresh", "2", "2"), ("on", "3", "2")):
        monkeypatch.setenv("TIERCLUSTER_CACHED", mode)
        monkeypatch.setenv("RATE", rate)
        assert project.load(source, {"rates.py": "N = []"}).f(1) == ([], expected)


def test_a_batch_that_imports_a_module_hits_in_later_processes(project: Project) -> None:
    source = program("", "if x:\n  import rates\n  return [rates.N for _ in x]")
    source = source.replace("cache.cached", "cache.batched")
    for n, is_hit in ((1, False), (1, False), (1, True), (2, False), (2, True)):
        app = with_rates(project, source, n)
        assert (app.f([1, 2]), [1, 2] not in app.RUNS) == ([n, n], is_hit)
    assert "2 of 2 items miss" not in str(with_rates(project, source, 2).f.explain([1, 2]))


def test_an_import_waits_for_a_helper_under_an_if_that_prepares_it(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MODE", "before")
    above = "import os\ndef set_up(): os.environ['MODE'] = 'set'"
    source = program(above, "if x: set_up()\n import mode\n return mode.MODE")
    assert project.load(source, {"mode.py": "import os\nMODE = os.environ['MODE']"}).f(1) == "set"


@pytest.mark.parametrize("table", ["{0: int, 1: get}", "[int, get]"])
def test_a_helper_in_a_table_imports_nothing_until_it_is_chosen(
    project: Project, table: str
) -> None:
    app = with_rates(project, program(SOMETIMES["helper"][0], f"return {table}[x]()"), 1)
    assert (app.f(0), app.RUNS, app.f(1)) == (0, [0, 1, "import"], 1)


PROXIES = """
LOADS = []
class Lazy:
    __class__ = property(lambda self: LOADS.append('class') or dict)
class LazyFunction(Lazy):
    def __call__(self): ...
class Remote:
    __slots__ = ()
    def __getattr__(self, name): LOADS.append(name); raise AttributeError(name)
    def __call__(self): ...
"""


@pytest.mark.parametrize("kind", ["Lazy", "LazyFunction", "Remote"])
@pytest.mark.parametrize("is_library", [True, False])
@pytest.mark.usefixtures("lenient")
def test_a_lazy_object_is_not_loaded(project: Project, kind: str, is_library: bool) -> None:
    others = {"kit.py": PROXIES} | ({"kit.dist-info/RECORD": "kit.py,,"} if is_library else {})
    above = f"import kit\nthing = kit.{kind}()\nclass Holder: held = thing"
    app = project.load(program(above, "return x and (thing.name, Holder)"), others)
    app.f()
    with suppress(SerializationError):
        app.f.key_for(app.thing)
    assert not sys.modules["kit"].LOADS


def test_the_file_of_an_image_is_not_moved_even_for_a_moment(cache: Client, tmp_path: Path) -> None:
    class Watched(io.BufferedReader):
        def seek(self, *where: Any) -> int:
            seeks.append(where)
            return super().seek(*where)

    seeks: list[object] = []
    Image.new("L", (1, 1)).save(path := tmp_path / "dot.png")
    with Watched(io.FileIO(path)) as file, Image.open(file) as image:
        seeks.clear()
        cache.cached(lambda image: 0).key_for(image)
    assert not seeks


def test_a_counter_that_get_or_set_is_computing_counts_as_missing(cache: Client) -> None:
    assert cache.get_or_set("visits", lambda: cache.incr("visits", initial=10) - 11) == 0
    assert cache.get("visits") == 11
