"""One object gets one warning, and following a warning's advice ends it and gives hits."""

from __future__ import annotations

import re
from typing import NamedTuple

import pytest

from tests.harness.projects import Project
from tiercluster.common.messages import abridged
from tiercluster.common.recent import Recent
from tiercluster.memoize import caveats

from .programs import program

Log = pytest.LogCaptureFixture
OPTION = re.compile(r"\b(\w+)=(?!=)|(constant)\(\)|(__cache_key__)")
SESSION = """
import time
class Session:
    def __init__(self): self.host, self.last, self.pool = "a", 0.0, {pool}
    def get(self):
        self.gaps = [self.last]
        self.last = time.perf_counter()
        return self.host
S = {wrap}(Session())
"""
COUNTER = """
class Meter:
    calls = 0
    def __init__(self): self.calls = 0
    def read(self):
        self.calls += 1
        return 1
"""
KIT = {
    "kit/__init__.py": """
class Field:
    def __get__(self, instance, owner): return 1
class Model: pass
class StoreClient:
    def __init__(self): self.headers = {}
    def get_object(self): return 1
""",
    "duckdb.py": "def sql(query): pass",
    "kit-1.dist-info/RECORD": "kit/__init__.py,,\nduckdb.py,,\n",
}
INNER = "@cache.cached(depends_on=[lambda n: n])\ndef inner(n): return n"
OF_DATA = "depends_on=[lambda: 1]"
CONSTANT = "import tiercluster\n"


class Case(NamedTuple):
    """A program that gets a warning, and for each option that it names, the program that has it."""

    above: str
    read: str
    advice: dict[str, str]  # the options of the decorator, or else code in place of ``above``
    argument: str = "0"


CASES = {
    "a session that is partly hidden": Case(
        SESSION.format(pool="threading.local()", wrap=""),
        "S.get()",
        {"hash_by": "hash_by={Session: lambda session: session.host}"},
    ),
    "a session that changes": Case(
        SESSION.format(pool="None", wrap=""),
        "S.get()",
        {"constant": CONSTANT + SESSION.format(pool="None", wrap="tiercluster.constant")},
    ),
    "a global that counts": Case(
        f"{COUNTER}M = Meter()", "M.read()", {"untracked": "untracked=['Meter.calls']"}
    ),
    "an argument that counts": Case(
        COUNTER, "x.read()", {"untracked": "untracked=['Meter.calls']"}, "Meter()"
    ),
    "an argument that changes": Case(
        SESSION.format(pool="None", wrap=""),
        "x.get()",
        {"constant": CONSTANT + SESSION.format(pool="None", wrap="tiercluster.constant")},
        "S",
    ),
    "an argument without a key": Case(
        "class H:\n def __init__(self): self.rows = iter([])",
        "1",
        {
            "hash_by": "hash_by={H: lambda held: 1}",
            "ignore": "ignore=['x']",
            "__cache_key__": "class H:\n def __cache_key__(self): return 1",
        },
        "H()",
    ),
    "a store": Case("import kit\nC = kit.StoreClient()", "C.get_object()", {"depends_on": OF_DATA}),
    "a store in an argument": Case(
        "import kit", "x.get_object()", {"depends_on": OF_DATA}, "kit.StoreClient()"
    ),
    "a lookup": Case("N = 1", "globals()['N']", {"depends_on": "depends_on=[lambda: N]"}),
    "a lookup in an argument": Case(
        "def g(): return eval('1')", "x()", {"depends_on": OF_DATA}, "g"
    ),
    "a table": Case(
        "import duckdb", "x and duckdb.sql('select * from stock')", {"depends_on": OF_DATA}
    ),
    "fields": Case(
        "import kit\nclass C(kit.Model): age = kit.Field()", "C().age", {"version": "version=1"}
    ),
    "an inner dependency": Case(INNER, "inner(1)", {"depends_on": OF_DATA}),
    "a pickle": Case(
        "import pickle\nclass C: pass\nDATA = pickle.dumps(C())",
        "bool(pickle.loads(DATA))",
        {"depends_on": "depends_on=[C]"},
    ),
}


def warnings_of(project: Project, caplog: Log, source: str, argument: str) -> tuple[list[str], int]:
    """Run a program as a new process would. Return its warnings, and how often its function ran."""
    caplog.clear()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(caveats, "_logged", Recent(caveats.MAX_REMEMBERED))
        app = project.load(source, KIT)
        app.f(eval(argument, vars(app)))  # noqa: S307
    return caplog.messages, len(app.RUNS)


@pytest.mark.usefixtures("lenient")
@pytest.mark.slow_after_first
@pytest.mark.parametrize("name", CASES)
def test_each_option_that_a_warning_names_ends_it(project: Project, caplog: Log, name: str) -> None:
    above, read, advice, argument = CASES[name]
    (warning,), _ = warnings_of(project, caplog, program(above, f"return {read}"), argument)
    assert "It also" not in warning
    assert {"".join(found) for found in OPTION.findall(warning)} == advice.keys()
    for change in advice.values():
        is_code = "\n" in change
        source = program(change if is_code else above, f"return {read}", "" if is_code else change)
        assert warnings_of(project, caplog, source, argument) == ([], 1)
        assert warnings_of(project, caplog, source, argument) == ([], 0)


@pytest.mark.parametrize("most", range(40, 70))
def test_a_long_text_is_cut_between_words(most: int) -> None:
    text = "the global shop.prices /home/someone/projects/shop/data/prices.csv has changed, " * 3
    short = abridged(text, most)
    assert len(short) <= most
    assert set(re.findall(r"\w+", short)) <= set(re.findall(r"\w+", text))
