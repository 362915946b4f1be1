"""A change can be kept only if its diff vouches for it, and if the stored calls would then hit."""

from __future__ import annotations

import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.harness.projects import Project
from tiercluster.errors import NotCached
from tiercluster.memoize.calls import announcements
from tiercluster.memoize.catalog import revisions

from .keeping import keep, outdated, review, start_process

Patch = pytest.MonkeyPatch
pytestmark = pytest.mark.usefixtures("one_checkout")

PROGRAM = """
    import functools, json, logging, os, random, re
    from dataclasses import dataclass
    from pathlib import Path
    from caches import RUNS, cache

    $code
"""
LIBRARY = {"scoring.py": "def score(): return 2", "scoring-1.dist-info/RECORD": "scoring.py,,\n"}
RETRY = """
def retry(times):
    def decorate(function):
        @functools.wraps(function)
        def wrapper(*args):
            for _ in range(times):
                return function(*args)
        return wrapper
    return decorate
"""


@pytest.fixture(autouse=True)
def data_files(tmp_path: Path, monkeypatch: Patch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RATE", "2")
    for name in ("a.txt", "b.txt", "5.txt", "5.csv"):
        (tmp_path / name).write_text("2")


def load(project: Project, code: str) -> Any:
    """Load a program whose function ``f`` is cached."""
    code = code.replace("def f(", "@cache.cached\ndef f(")
    return start_process(project, PROGRAM, LIBRARY, code=code)


PLAIN = "def f(x): return x * 2"
READS_A = "def f(x): return x * int(Path('a.txt').read_text())"
REFUSED = {
    "a file": (PLAIN, READS_A, "reads a file ('a.txt')"),
    "another file": (READS_A, READS_A.replace("a.txt", "b.txt"), "reads a file ('b.txt')"),
    "a file that is named through a helper": (
        "def get(name): return int(Path(name).read_text())\ndef f(x): return get(f'{x}.txt')",
        "def get(name): return int(Path(name).read_text())\ndef f(x): return get(f'{x}.csv')",
        "reads a file ('.csv')",
    ),
    "a file that an argument names": (
        "def f(x, name='a.txt'): return len(name)",
        "def f(x, name='a.txt'): return os.path.getsize(name)",
        "reads a file",
    ),
    "a variable": (PLAIN, "def f(x): return x * int(os.getenv('UNSET', 2))", "variable ('UNSET')"),
    "another variable": (
        "def f(x): return os.environ['RATE']",
        "from os import environ as env\ndef f(x): return env.get('OTHER', '2')",
        "variable ('OTHER')",
    ),
    "a generator": (PLAIN, "def f(x): return x * random.choice([2])", "generator of random"),
    "a library": (PLAIN, "import scoring\ndef f(x): return x * scoring.score()", "library scoring"),
    "a cached function": (
        PLAIN,
        "@cache.cached\ndef rate(): return 2\ndef f(x): return x * rate()",
        "cached function app.rate",
    ),
    "a new value": (
        PLAIN,
        "RATE = int(os.environ['RATE'])\ndef f(x): return x * RATE",
        "app.RATE has another value",
    ),
    "a value that becomes a literal": (
        "RATE = int(os.environ['RATE']) + 5\ndef f(x): return x * RATE",
        "RATE = 2\ndef f(x): return x * RATE",
        "app.RATE has another value",
    ),
    "a default": (
        "def f(x, rate=int('7')): return x * rate",
        "def f(x, rate=int('2')): return x * rate",
        "rate has another value",
    ),
    "a closure": (
        "def by(n): return lambda x: x * n\nscale = by(len('ab'))\ndef f(x): return scale(x)",
        "def by(n): return lambda x: x * n\nscale = by(len('abc'))\ndef f(x): return scale(x)",
        "n has another value",
    ),
    "a function that is chosen at run time": (
        "def a(): return 1\ndef b(): return 2\ng = [a, b][0]\ndef f(x): return g(), a(), b()",
        "def a(): return 1\ndef b(): return 2\ng = [a, b][1]\ndef f(x): return g(), a(), b()",
        "app.g has another value",
    ),
    "a definition that is chosen at run time": (
        "if len('a'):\n def g(): return 1\nelse:\n def g(): return 2\ndef f(x): return g()",
        "if len(''):\n def g(): return 1\nelse:\n def g(): return 2\ndef f(x): return g() + 0",
        "the choice among the definitions of g",
    ),
    "renamed and reordered": (
        "def f(w, h): return w * 10 + h",
        "def f(height, width): return height + width * 10",
        "may also have been reordered",
    ),
    "reordered": ("def f(w, h): return w - h", "def f(h, w): return w - h", "were reordered"),
    "a parameter that gets a default": (PLAIN, "def f(x=1): return x * 2", "parameters differ"),
}


@pytest.mark.parametrize(("before", "after", "reason"), REFUSED.values(), ids=REFUSED)
def test_a_change_is_refused_with_its_reason(
    project: Project, before: str, after: str, reason: str
) -> None:
    load(project, before).f(*[5, 3][: 2 if "(w, h)" in before else 1])
    (verdict,) = outdated(load(project, after).f)
    assert verdict.keepable_change is None
    assert reason in " ".join(verdict.refusals)


ALLOWED = {
    "a logger": (
        PLAIN,
        "log = logging.getLogger('a')\ndef f(x):\n log.info('a.txt')\n return x * 2",
    ),
    "a constant": (PLAIN, "ONE = 1\nRATE = ONE + 1\ndef f(x): return x * RATE"),
    "a helper that reads": (
        READS_A,
        "def get(path):\n with open(path) as file: return json.load(file)\n"
        "def f(x): return x * get('a.txt')",
    ),
    "a renamed value": (
        "A = re.compile('5')\ndef f(x): return A.sub('', str(x))",
        "B = re.compile('5')\ndef f(x): return B.sub('', str(x))",
    ),
    "a constant of a class": (
        "class C:\n TRIES = 1\ndef f(x): return C.TRIES and x",
        "class C:\n TRIES = 2\ndef f(x): return C.TRIES and x",
    ),
    "a decorator": (
        "def g(x): return x\ndef f(x): return g(x)",
        f"{RETRY}@retry(times=3)\ndef g(x): return x\ndef f(x): return g(x)",
    ),
    "a memoized helper": (
        "def g(x): return x\ndef f(x): return g(x)",
        "@functools.cache\ndef g(x): return x\ndef f(x): return g(x)",
    ),
    "a pause": (PLAIN, "import time\ndef f(x):\n time.sleep(random.random() * 0)\n return x * 2"),
    "two renamed parameters": (
        "def f(w, h):\n logging.info('a')\n return w - h",
        "def f(width, height):\n logging.info('b')\n return width - height",
    ),
}


@pytest.mark.parametrize(("before", "after"), ALLOWED.values(), ids=ALLOWED)
def test_a_harmless_change_is_kept_and_then_hits(project: Project, before: str, after: str) -> None:
    arguments = [5, 3][: 2 if "(w, h)" in before else 1]
    load(project, before).f(*arguments)
    function = load(project, after).f
    assert [verdict.refusals for verdict in outdated(function)] == [[]]
    keep(function)
    assert load(project, after).f.explain(*arguments)


LABELLER = """
TRIES = $tries
class Labeller:
    def __init__(self):
        logging.info("$message")
        self.tries = TRIES
        $assignment

    @cache.cached
    def label(self):
        return self.tries and "label"
"""


@pytest.mark.parametrize(
    ("edit", "is_kept"),
    [({"message": "new"}, True), ({"assignment": "self.delay = 3"}, False), ({"tries": 2}, False)],
)
def test_a_method_is_kept_only_if_its_objects_stay_the_same(
    project: Project, edit: dict[str, Any], is_kept: bool
) -> None:
    def labeller(**changes: Any) -> Any:
        blanks = {"tries": 1, "message": "old", "assignment": "pass"} | changes
        return start_process(project, PROGRAM, code=LABELLER, **blanks).Labeller()

    labeller().label()
    assert bool(keep(labeller(**edit).label)) == is_kept
    assert bool(labeller(**edit).label.explain()) == is_kept


def test_a_method_is_not_kept_if_its_object_holds_an_edited_setting(project: Project) -> None:
    def labeller(model: str) -> Any:
        blanks = {"tries": 1, "message": "", "assignment": "self.model = config.MODEL"}
        files = {"config.py": f"MODEL = {model!r}"}
        code = f"import config\n{LABELLER}"
        return start_process(project, PROGRAM, files, code=code, **blanks).Labeller()

    labeller("small").label()
    assert not keep(labeller("large").label)


def test_results_of_a_class_with_a_new_field_are_not_promised(project: Project) -> None:
    program = "@dataclass\nclass Order:\n size: int\ndef f(x): return Order(x).size"
    load(project, program).f(1)
    (verdict,) = outdated(load(project, program.replace("int", "int\n note: str = ''")).f)
    assert "no object of the class Order" in verdict.conditions[0]


def test_a_value_may_be_imported_by_a_further_module(project: Project) -> None:
    def load_split(code: str) -> Any:
        files = {
            "shared.py": "import re\nWORD = re.compile('a')",
            "other.py": "from shared import WORD\ndef g(): return bool(WORD)",
        }
        code = f"from shared import WORD\n{code}\n@cache.cached\ndef f(): return bool(WORD), g()"
        return start_process(project, PROGRAM, files, code=code).f

    load_split("def g(): return bool(WORD)")()
    assert len(keep(load_split("from other import g"))) == 1


def test_a_global_that_a_script_sets_cannot_be_judged_after_an_edit(project: Project) -> None:
    program = "RATE = 2\ndef f(x): return x * RATE\nif __name__ == '__main__':\n RATE = 2"
    load(project, program).f(1)
    assert not review(load(project, program).f).doubts
    (doubt,) = review(load(project, program + " + 5").f).doubts
    assert "sets RATE when it runs" in doubt


def test_a_call_that_passes_a_removed_option_is_not_promised(project: Project) -> None:
    old = load(project, "def f(x, loud=False): return x")
    old.f(1)
    old.f(2, loud=True)
    (verdict,) = outdated(load(project, "def f(x): return x").f)
    assert (verdict.tally.loss.results, verdict.tally.saved) == (2, 1)


def test_an_edit_together_with_an_edited_file_gets_no_command(project: Project) -> None:
    load(project, READS_A).f(1)
    Path("a.txt").write_text("3")
    (verdict,) = outdated(load(project, READS_A + " + 0").f)
    assert (verdict.keepable_change, len(verdict.tally.changed_inputs)) == (None, 1)


def test_an_edited_file_that_was_an_argument_is_reported(project: Project) -> None:
    program = "def f(path): return path.read_text()"
    for name in ("a.txt", "b.txt"):
        load(project, program).f(Path(name).absolute())
    Path("a.txt").write_text("3")
    (verdict,) = outdated(load(project, program).f)
    assert verdict.tally.loss.results == 1


def test_the_diff_leaves_nothing_out(project: Project) -> None:
    def program(message: str) -> str:
        helpers = [f"def step{n}(): logging.info('{message}')" for n in range(30)]
        calls = ", ".join(f"step{n}()" for n in range(30))
        return "\n".join([*helpers, f"def f(x): return {calls}"])

    load(project, program("old")).f(1)
    (verdict,) = outdated(load(project, program("new")).f)
    assert len(verdict.differences) == 30


def test_a_file_that_is_edited_after_its_import_is_not_taken_for_the_code(project: Project) -> None:
    app = load(project, "def f(x): return x * 300")
    path = Path(app.__file__)
    path.write_text(path.read_text().replace("300", "2"))
    app.f(1)

    report = review(load(project, "def f(x):\n logging.info('a')\n return x * 2").f)
    assert (report.verdicts, len(report.doubts)) == ([], 1)


def test_a_file_that_is_edited_during_a_run_does_not_hide_the_code(project: Project) -> None:
    class Editing(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            editor = threading.Thread(target=path.write_text, args=["edited = True"])
            editor.start()
            editor.join()

    app = load(project, "def f(x):\n logging.getLogger('editing').error('a')\n return x * 2")
    path = Path(app.__file__)
    logging.getLogger("editing").handlers = [Editing()]
    app.f(1)
    assert path.read_text() == "edited = True"
    assert len(keep(load(project, PLAIN).f)) == 1


def test_a_sweep_does_not_push_the_everyday_results_out(project: Project) -> None:
    program = "RATE = 0\ndef f(x):\n logging.info('old')\n return x * RATE"
    for rate in range(revisions.MAX_REVISIONS + 1):
        app = load(project, program)
        app.RATE = rate
        app.f(1)

    keep(load(project, program.replace("old", "new")).f)
    assert load(project, program.replace("old", "new")).f.explain(1)


# --- the brake ------------------------------------------------------------------------------------

COUNTED = """
    from caches import RUNS, cache

    @cache.cached
    def f(x):
        RUNS.append(x)
        return $revision

    @cache.batched
    def many(xs):
        RUNS.extend(xs)
        return [$revision for x in xs]
"""


@pytest.fixture
def edited(project: Project, monkeypatch: Patch) -> Any:
    """Edited code, whose earlier results were costly, with the brake on."""
    monkeypatch.setattr(announcements, "COSTLY_CHANGE_S", 1e-9)
    app = start_process(project, COUNTED, revision=1)
    list(map(app.f, range(20)))
    app.many(range(20))
    monkeypatch.setenv("TIERCLUSTER_CACHED", "guard")
    return start_process(project, COUNTED, revision=2)


def test_the_brake_stops_every_thread_before_it_runs(edited: Any) -> None:
    with ThreadPoolExecutor(20) as pool:
        errors = [each.exception() for each in [pool.submit(edited.f, x) for x in range(20)]]
    assert {type(error) for error in errors} == {NotCached}
    assert "does not use 20 results" in str(errors[0])
    with pytest.raises(NotCached):
        edited.many([99, 3])
    assert edited.RUNS == []


def test_the_brake_lets_new_arguments_run_and_still_holds_afterwards(
    edited: Any, project: Project
) -> None:
    assert (edited.f(99), edited.many([99])) == (2, [2])
    with pytest.raises(NotCached):
        start_process(project, COUNTED, revision=2).f(0)


def test_the_brake_is_released_by_keeping_the_change(edited: Any) -> None:
    with pytest.raises(NotCached):
        edited.f(0)
    keep(edited.f)
    assert edited.f(0) == 1


def test_the_brake_stops_a_function_that_was_renamed(edited: Any, project: Project) -> None:
    app = start_process(project, COUNTED.replace("def f(", "def g("), revision=1)
    with pytest.raises(NotCached):
        app.g(0)
    assert (app.g(99), app.RUNS) == (1, [99])


def test_the_brake_ignores_a_cheap_change(edited: Any, monkeypatch: Patch) -> None:
    monkeypatch.setattr(announcements, "COSTLY_CHANGE_S", 1e9)
    assert edited.f(0) == 2
