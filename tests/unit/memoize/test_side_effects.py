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

from tests.harness.projects import Project, fill
from tiercluster import Client
from tiercluster.errors import SerializationError


def test_the_random_numbers_after_a_seed_stay_the_same(cache: Client) -> None:
    state = random.getstate()
    function = cache.cached(ttl=60, stale=1, lock=True)(lambda: 0)
    function(), function()
    assert random.getstate() == state


PROGRAM = """
    import functools
    from caches import RUNS, cache

    $definitions

    @cache.cached
    def f(x=0):
        RUNS.append(x)
        $body
"""
# All of these modules lead to ``rates``, whose import shows in ``RUNS``.
RATES = {
    "rates.py": """
        import app
        app.RUNS.append("import")
        N = $n
    """,
    "kit.py": """
        def __getattr__(name):
            from rates import N
            return N
    """,
    "box/__init__.py": "",
    "box/inner.py": "from rates import N",
}
LAZY = """
    import importlib.util, sys
    spec = importlib.util.find_spec("rates")
    spec.loader = importlib.util.LazyLoader(spec.loader)
    rates = sys.modules["rates"] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(rates)
"""


# Programs in which f(1) imports ``rates`` and f(0) does not.
SOMETIMES = {
    "branch": fill(
        PROGRAM,
        definitions="",
        body="""
            if x:
                import rates
                return rates.N
        """,
    ),
    "early return": fill(
        PROGRAM,
        definitions="",
        body="""
            if not x:
                return None
            from rates import N
            return N
        """,
    ),
    "handler": fill(
        PROGRAM,
        definitions="",
        body="""
            try:
                1 / (1 - x)
            except ArithmeticError:
                import rates
                return rates.N
        """,
    ),
    "helper": fill(
        PROGRAM,
        definitions="""
            def get():
                import rates
                return rates.N
        """,
        body="return get() if x else None",
    ),
    "submodule": fill(
        PROGRAM,
        definitions="import box",
        body="""
            if x:
                from box import inner
                return inner.N
        """,
    ),
    "lazy module": fill(PROGRAM, definitions=LAZY, body="return rates.N if x else None"),
    "module's __getattr__": fill(
        PROGRAM, definitions="import kit", body="return kit.N if x else None"
    ),
}
# Those in which the cache learns from a run which call imports the module.
LEARNED = {
    **{kind: SOMETIMES[kind] for kind in ("branch", "early return", "helper", "submodule")},
    "loop": fill(
        PROGRAM,
        definitions="",
        body="""
            for _ in range(x):
                import rates
                return rates.N
        """,
    ),
    "method": fill(
        PROGRAM,
        definitions="""
            class Rates:
                def get(self):
                    import rates
                    return rates.N
        """,
        body="return Rates().get() if x else None",
    ),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", SOMETIMES)
def test_a_module_that_the_call_may_not_need_is_not_imported_and_still_counts(
    project: Project, kind: str
) -> None:
    for n in (1, 2):
        app = project.load(SOMETIMES[kind], RATES, n=n)
        assert (app.f(0), app.f(0)) == (None, None)
        assert app.RUNS in ([0], [])
        app.RUNS.clear()
        assert [app.f(1), app.f(1), app.f(1)] == [n] * 3
        assert app.RUNS.count("import") == 1
        assert app.RUNS.count(1) <= (1 if kind in LEARNED else 2)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", LEARNED)
def test_a_call_that_imports_a_module_hits_in_the_next_process(project: Project, kind: str) -> None:
    for n, runs in ((1, [1, "import"]), (1, ["import"]), (2, ["import", 1]), (2, ["import"])):
        app = project.load(LEARNED[kind], RATES, n=n)
        assert app.f(0) is None
        assert "import" not in app.RUNS
        app.RUNS.clear()
        assert (app.f(1), app.RUNS) == (n, runs)


def test_what_such_a_module_reads_while_it_is_imported_counts(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    rates = """
        import os
        N = os.environ["RATE"]
    """
    for rate in "112":
        monkeypatch.setitem(os.environ, "RATE", rate)
        assert project.load(SOMETIMES["branch"], {"rates.py": rates}).f(1) == rate


def test_a_result_is_not_stored_for_a_state_that_the_call_has_made(project: Project) -> None:
    program = """
        from caches import cache

        @cache.cached
        def f(x):
            if x:
                import rates
                seen = rates.SEEN
                seen.append(x)
                return len(seen)
    """
    app = project.load(program, {"rates.py": "SEEN = []"})
    assert [app.f(1), app.f(1)] == [1, 2]


def test_a_call_that_prepares_for_an_import_says_why_it_is_not_stored(project: Project) -> None:
    program = """
        from caches import RUNS, cache

        @cache.cached
        def f(x):
            import sys
            sys.path.extend(())
            import rates
            return rates.N
    """
    app = project.load(program, RATES, n=1)
    app.f(1)
    del sys.modules["rates"]
    assert "it imported rates while it was running" in str(app.f.explain(1))


# Programs in which every call imports ``rates``.
ALWAYS = {
    "after a statement": fill(
        PROGRAM,
        definitions="seed = 1",
        body="""
            x += seed
            import rates
            return rates.N
        """,
    ),
    "after a loop": fill(
        PROGRAM,
        definitions="",
        body="""
            for _ in range(x):
                pass
            import rates
            return rates.N
        """,
    ),
    "with a handler": fill(
        PROGRAM,
        definitions="",
        body="""
            try:
                import rates
            except ImportError:
                return 0
            return rates.N
        """,
    ),
    "memoized helper": fill(
        PROGRAM,
        definitions="""
            @functools.cache
            def get():
                import rates
                return rates.N
        """,
        body="return get()",
    ),
    "lazy module": fill(PROGRAM, definitions=LAZY, body="return rates.N"),
    "module's __getattr__": fill(PROGRAM, definitions="import kit", body="return kit.N"),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", ALWAYS)
def test_a_module_that_every_call_imports_counts_from_the_first_call(
    project: Project, kind: str
) -> None:
    for n, runs in ((1, 1), (1, 0), (2, 1)):
        app = project.load(ALWAYS[kind], RATES, n=n)
        assert (app.f(0), app.RUNS.count(0)) == (n, runs)


MODE = """
    import os
    MODE = os.environ["MODE"]
"""


def test_a_module_is_not_imported_before_the_function_has_prepared_for_it(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = """
        import os
        from caches import cache

        @cache.cached
        def f():
            os.environ["MODE"] = "set"
            import mode
            return mode.MODE
    """
    for _ in range(2):
        monkeypatch.setitem(os.environ, "MODE", "before")
        assert project.load(program, {"mode.py": MODE}).f() == "set"


def test_an_edit_counts_that_mends_an_import(project: Project) -> None:
    program = """
        from caches import cache

        @cache.cached
        def f(x):
            if x:
                try:
                    import rates
                except ImportError:
                    return 0
                return rates.N
    """
    assert project.load(program, {"rates.py": "import absent"}).f(1) == 0
    assert project.load(program, {"rates.py": "N = 1"}).f(1) == 1


# Programs whose import leaves no module behind, and a ``base`` with which they return 1.
UNSEEN = {
    "in a worker": (
        """
        import multiprocessing
        from caches import cache

        def work(queue):
            import rates
            queue.put(rates.N)

        def in_worker():
            context = multiprocessing.get_context("fork")
            queue = context.SimpleQueue()
            for _ in range(1):
                worker = context.Process(target=work, args=(queue,))
                worker.start()
            worker.join()
            return queue.get()

        @cache.cached
        def f(x):
            return in_worker()
        """,
        "N = 1",
    ),
    "failed": (
        """
        from caches import cache

        @cache.cached
        def f(x):
            if x:
                try:
                    from rates import N
                except ImportError:
                    N = 1
                return N
        """,
        "",
    ),
}


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
@pytest.mark.parametrize("kind", UNSEEN)
def test_a_result_is_not_stored_after_an_import_that_cannot_be_seen(
    project: Project, kind: str
) -> None:
    program, first_base = UNSEEN[kind]
    for n, base in ((1, first_base), (2, "N = 2")):
        assert project.load(program, {"rates.py": "from base import N", "base.py": base}).f(1) == n


def test_an_import_counts_that_only_assigns_a_global(project: Project) -> None:
    program = """
        from caches import cache

        get = None

        def load():
            global get
            from rates import get

        @cache.cached
        def f():
            if not get:
                load()
            return get()
    """
    files = {
        "rates.py": """
            import base
            def get(): return base.N
        """,
        "base.py": "N = $n",
    }
    for n in (1, 2):
        assert project.load(program, files, n=n).f() == n


def test_a_refresh_replaces_the_result_of_a_call_that_imports(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = """
        import os
        from caches import cache

        @cache.cached
        def f(x):
            if x:
                import rates
                return rates.N, os.environb[b"RATE"].decode()
    """
    steps = [("on", "1", "1"), ("on", "1", "1"), ("refresh", "2", "2"), ("on", "3", "2")]
    for mode, rate, expected in steps:
        monkeypatch.setenv("TIERCLUSTER_CACHED", mode)
        monkeypatch.setenv("RATE", rate)
        assert project.load(program, {"rates.py": "N = []"}).f(1) == ([], expected)


def test_a_batch_that_imports_a_module_hits_in_later_processes(project: Project) -> None:
    program = """
        from caches import RUNS, cache

        @cache.batched
        def f(items):
            RUNS.append(items)
            if items:
                import rates
                return [rates.N for _ in items]
    """
    for n, is_hit in ((1, False), (1, False), (1, True), (2, False), (2, True)):
        app = project.load(program, RATES, n=n)
        assert (app.f([1, 2]), [1, 2] not in app.RUNS) == ([n, n], is_hit)
    assert "2 of 2 items miss" not in str(project.load(program, RATES, n=2).f.explain([1, 2]))


def test_an_import_waits_for_a_helper_under_an_if_that_prepares_it(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = """
        import os
        from caches import cache

        def set_up():
            os.environ["MODE"] = "set"

        @cache.cached
        def f(x):
            if x:
                set_up()
            import mode
            return mode.MODE
    """
    monkeypatch.setenv("MODE", "before")
    assert project.load(program, {"mode.py": MODE}).f(1) == "set"


@pytest.mark.parametrize("table", ["{0: int, 1: get}", "[int, get]"])
def test_a_helper_in_a_table_imports_nothing_until_it_is_chosen(
    project: Project, table: str
) -> None:
    program = """
        from caches import RUNS, cache

        def get():
            import rates
            return rates.N

        @cache.cached
        def f(x):
            RUNS.append(x)
            return $table[x]()
    """
    app = project.load(program, RATES, table=table, n=1)
    assert (app.f(0), app.RUNS) == (0, [0])
    assert (app.f(1), app.RUNS) == (1, [0, 1, "import"])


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
    program = """
        import kit
        from caches import cache

        thing = kit.$kind()

        class Holder:
            held = thing

        @cache.cached
        def f(x):
            return x and (thing.name, Holder)
    """
    files = {"kit.py": PROXIES}
    if is_library:
        files["kit.dist-info/RECORD"] = "kit.py,,"
    app = project.load(program, files, kind=kind)
    app.f(0)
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
