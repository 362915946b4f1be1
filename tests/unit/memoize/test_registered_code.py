"""The user's code that has run is an input, even if no name in the function leads to it."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.harness.process import WAIT_TIMEOUT_S, python_output
from tests.harness.projects import Project

LIBRARY = """
HOOKS = {}

def register(name, hook):
    HOOKS[name] = hook

class Lookup:
    def __init__(self, variables):
        self.variables = variables

    def __getitem__(self, name):
        return self.variables[name]

def evaluate(variables, x):
    return eval(f"scale({x})", {}, Lookup(variables))

def call(name, *arguments):
    try:
        return HOOKS[name](*arguments)
    except ValueError as error:
        return error.args[0]
"""

APP = """
    import functools, hooks
    from concurrent.futures import ThreadPoolExecutor
    from caches import RUNS, cache

    $registration

    def ask(x):
        return hooks.call("scale", x)

    @cache.cached
    def f(x):
        RUNS.append(x)
        return ask(x)

    @cache.cached
    def outer(x):
        return f(x)

    @cache.cached
    def in_pool(x):
        with ThreadPoolExecutor() as pool:
            return pool.submit(ask, x).result()

    @cache.batched
    def many(xs):
        return [ask(x) for x in xs]
"""

PLAIN = "def scale(x): return x * $rate\nhooks.register('scale', scale)"
REGISTRATIONS = {
    "function": PLAIN,
    "lambda": "hooks.register('scale', lambda x: x * $rate)",
    "raising": "def scale(x): raise ValueError(x * $rate)\nhooks.register('scale', scale)",
    "partial": "hooks.register('scale', functools.partial(lambda a, b: a * b, $rate))",
    "another module": "import tags\nhooks.register('scale', tags.scale)",
    "memoized": "import tags\nhooks.register('scale', functools.cache(tags.scale))",
    "cached": "import tags\nhooks.register('scale', cache.cached(tags.scale))",
    "method": """
        class Scaler:
            RATE = $rate
            def scale(self, x): return x * self.RATE
        hooks.register('scale', Scaler().scale)
    """,
    "class with a library's state": """
        class Scaler:
            def scale(self, x): return x * $rate
        Scaler.process_id = __import__("uuid").uuid4().hex
        hooks.register('scale', Scaler().scale)
    """,
    "in a formula": """
        def scale(x): return x * $rate
        hooks.register('scale', functools.partial(hooks.evaluate, vars()))
    """,
    "decorated": """
        def times(rate):
            return lambda function: lambda x: rate * function(x)
        @times($rate)
        def scale(x): return x
        hooks.register('scale', scale)
    """,
}
TAGS = {"tags.py": "def scale(x): return x * $rate"}


@pytest.fixture(autouse=True)
def library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    installed = tmp_path / "site-packages"
    installed.mkdir()
    (installed / "hooks.py").write_text(LIBRARY)
    monkeypatch.syspath_prepend(installed)
    yield
    sys.modules.pop("hooks", None)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("form", REGISTRATIONS)
def test_an_edit_of_registered_code_recomputes_every_call(project: Project, form: str) -> None:
    for rate, runs in [(2, [1, 10]), (2, []), (3, [1, 10])]:
        app = project.load(APP, TAGS, registration=REGISTRATIONS[form], rate=rate)
        app.ask(10)  # The code has run before, outside any cached function.
        if form == "memoized":
            sys.modules["hooks"].HOOKS["scale"].cache_clear()
            app.f(1)
            app.ask(10)

        assert (app.f(1), app.f(10)) == (rate, 10 * rate)
        assert runs == app.RUNS


def test_callers_pools_and_batches_depend_on_registered_code(project: Project) -> None:
    for rate in (2, 3):
        app = project.load(APP, registration=PLAIN, rate=rate)
        assert app.f(1) == rate
        assert [app.outer(1), app.outer(2), app.in_pool(1)] == [rate, 2 * rate, rate]
        assert app.many([1, 2]) == [rate, 2 * rate]
        assert app.in_pool.explain(1).reason == "hit"


def test_a_global_that_registered_code_reads_is_an_input(project: Project) -> None:
    app = project.load(APP, registration="RATE = 2\nhooks.register('scale', lambda x: x * RATE)")
    assert app.f(1) == 2
    app.RATE = 3
    assert app.f(1) == 3


def test_a_piece_that_a_compiler_makes_of_a_function_is_not_an_input(project: Project) -> None:
    program = """
        import hooks
        from caches import RUNS, cache

        @cache.cached
        def f():
            RUNS.append(0)
            return hooks.call("piece")

        line = f.__wrapped__.__code__.co_firstlineno + 2
        code = (lambda: 1).__code__.replace(co_firstlineno=line)
        hooks.register("piece", type(lambda: 1)(code, globals()))  # $edit
    """
    for edit, runs in [(1, [0]), (2, [])]:
        app = project.load(program, edit=edit)
        assert (app.f(), app.RUNS) == (1, runs)


def test_a_closure_that_no_name_leads_to_prevents_storing(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    registration = "def set_up(rate): hooks.register('scale', lambda x: x * rate)"
    app = project.load(APP, registration=registration)
    for rate in (2, 3):
        app.set_up(rate)
        assert app.f(1) == rate
    assert "the variable rate of its closure" in caplog.text

    declared = APP.replace("cached\n", "cached(untracked=['set_up.<locals>.<lambda>'])\n")
    assert "untracked=['set_up.<locals>.<lambda>']" in caplog.text
    app = project.load(declared, registration=registration)
    app.set_up(2)
    assert (app.f(1), app.f(1), app.RUNS) == (2, 2, [1])


OVERLAPPING = """
    import hooks
    from caches import cache

    hooks.register("scale", lambda x: x * $rate)

    @cache.cached(ignore=["before"])
    def f(x, before):
        before()
        return hooks.call("scale", x)
"""


def test_a_run_sees_code_that_a_run_in_another_thread_has_seen_first(project: Project) -> None:
    for rate in (2, 3):
        app = project.load(OVERLAPPING, rate=rate)
        has_begun = threading.Event()
        may_go_on = threading.Event()

        def pause(begun: threading.Event = has_begun, go: threading.Event = may_go_on) -> None:
            begun.set()
            go.wait(WAIT_TIMEOUT_S)

        with ThreadPoolExecutor() as pool:
            slow = pool.submit(app.f, 10, pause)
            slow.add_done_callback(lambda _, begun=has_begun: begun.set())
            has_begun.wait(WAIT_TIMEOUT_S)
            assert app.f(1, tuple) == rate
            may_go_on.set()
            assert slow.result() == 10 * rate


BYSTANDER = """
    import contextlib, logging, signal
    from caches import RUNS, cache

    SEEN = []

    def note(*arguments):
        SEEN.append($edit)

    class Noter(logging.Handler):
        def emit(self, record): note()
        def write(self, text): note()
        def __del__(self): note()

    reporter = Noter()

    @cache.cached($options)
    def f(callback=None):
        RUNS.append(0)
        $statement

    def main():
        $call
"""


@pytest.mark.parametrize(
    ("options", "statement", "call"),
    [
        ("ignore=['callback']", "callback()", "f(lambda: note())"),
        ("ignore=['callback']", "callback[0].write('')", "f([reporter])"),
        ("untracked=['note']", "note()", "f()"),
        ("untracked=['reporter']", "reporter.write('')", "f()"),
        ("", "print()", "with contextlib.redirect_stdout(reporter): f()"),
        (
            "",
            "logging.warning('')",
            "logging.root.addHandler(reporter); f(); logging.root.removeHandler(reporter)",
        ),
        (
            "",
            "signal.raise_signal(signal.SIGINT)",
            "old = signal.signal(signal.SIGINT, note); f(); signal.signal(signal.SIGINT, old)",
        ),
    ],
)
def test_code_that_is_left_out_or_only_reports_is_not_an_input(
    project: Project, options: str, statement: str, call: str
) -> None:
    for edit, runs in [(1, [0]), (2, [])]:
        app = project.load(BYSTANDER, edit=edit, options=options, statement=statement, call=call)
        app.main()
        assert (app.RUNS, bool(app.SEEN)) == (runs, bool(runs))


AWAITING = """
    import asyncio
    from caches import RUNS, cache

    @cache.cached
    async def f():
        RUNS.append(0)
        await asyncio.sleep(0)

    async def other():
        return $edit

    async def main():
        await asyncio.gather(caller(), other())

    async def caller():
        await f()
"""


def test_the_tasks_around_an_async_run_are_not_inputs(project: Project) -> None:
    for edit, runs in [(1, [0]), (2, [])]:
        app = project.load(AWAITING, edit=edit)
        asyncio.run(app.main())
        assert runs == app.RUNS


BESIDE_OTHER_TOOLS = """
import sqlite3, sys
import tiercluster

cache = tiercluster.local(sys.argv[1])
monitoring = sys.monitoring
reports = []

def on_line(code, line):
    reports.append(code.co_name)
    return monitoring.DISABLE

def cents(raw):
    return int(raw) * {rate}

sqlite3.register_converter("cents", cents)
for tool in {taken}:
    monitoring.use_tool_id(tool, "another tool")
monitoring.register_callback(4, monitoring.events.LINE, on_line)
monitoring.set_local_events(4, cents.__code__, monitoring.events.LINE)

@cache.cached
def price(amount):
    connection = sqlite3.connect(":memory:", detect_types=sqlite3.PARSE_COLNAMES)
    return connection.execute('select ? as "price [cents]"', [amount]).fetchone()[0]

print([price(amount) for amount in (1, 2, 3)], len(reports))
"""


@pytest.mark.parametrize(
    ("taken", "reports_of_rerun"), [([4], 0), pytest.param(range(6), 1, marks=pytest.mark.slow)]
)
def test_another_tool_keeps_its_id_and_its_disabled_events(
    tmp_path: Path, taken: object, reports_of_rerun: int
) -> None:
    script = tmp_path / "job.py"

    def run(rate: int) -> str:
        script.write_text(BESIDE_OTHER_TOOLS.format(rate=rate, taken=taken))
        return python_output(script, tmp_path / "cache").strip()

    assert run(2) == "[2, 4, 6] 1"
    assert run(2) == f"[2, 4, 6] {reports_of_rerun}"
    assert run(3) == "[3, 6, 9] 1"
