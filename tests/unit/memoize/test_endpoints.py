"""A connection in a global is hashed by its address, or else the function runs uncached."""

from __future__ import annotations

import platform
import re
from pathlib import Path
from typing import Any

import pytest

from tests.harness.projects import Project
from tiercluster.errors import SerializationError
from tiercluster.memoize.reach import packages

from .programs import program

Log = pytest.LogCaptureFixture
# The programs leave their connections open.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")

DRIVER = """
import functools, os, threading, time
class Connection:
    def __init__(self, options): self.host, self.opened_at = options.get("host"), time.time()
class Pool:
    def __init__(self, creator):
        self._creator, self._lock, self._idle = creator, threading.Lock(), []
        self._pid, self._created_at, self.uses = os.getpid(), time.time(), 0
    def get(self):
        self.uses += 1
        self._idle.append(self._creator())
class Engine:
    def __init__(self, url, **options):
        self.url, self._statements, self.listeners = url, {}, []
        self.pool = Pool(lambda: Connection(options))
    def execute(self, query):
        self._statements[query] = query.upper()
        self.pool.get()
        return self.url
class Table:
    def __init__(self, engine, name): self._engine, self._name = engine, name
    def execute(self, query): return self._engine.execute(query)
class Sessions:
    def __init__(self, engine): self._engine, self._local = engine, threading.local()
    def __call__(self): return self._engine
    def execute(self, query): return self().execute(query)
def listening(engine, listener):
    engine.listeners.append(listener)
    return engine
"""
LIBRARY = {"driver.py": DRIVER, "driver.dist-info/RECORD": "driver.py,,"}
HEAD = """
from driver import *
class Store:
    def __init__(self, url): self.engine = Engine(url)
    def execute(self, query): return self.engine.execute(query)
"""


def load(project: Project, database: str) -> Any:
    return project.load(program(f"{HEAD}db = {database}", "return db.execute(str(x))"), LIBRARY)


@pytest.mark.parametrize(
    "database",
    [
        "Engine('sql://host{}/shop')",
        "Engine('sql://host/shop{}')",
        "Engine('sql://user{}:secret@host/shop')",
        "Engine('sql://', host='host', port={})",
        "Engine('sql://host/shop', search_path='schema{}')",
        "listening(Engine('sql://host/shop'), lambda: {})",
        "Table(Engine('sql://host/shop'), 'table{}')",
        "Sessions(Engine('sql://host{}/shop'))",
        "Store('sql://host{}/shop')",
    ],
)
def test_only_the_same_database_hits(project: Project, caplog: Log, database: str) -> None:
    runs = []
    for number in (1, 1, 2):
        app = load(project, database.format(number))
        for query in "aba":
            app.f(query)
        runs.append(len(app.RUNS))
    assert (runs, caplog.messages) == ([2, 0, 2], [])


def test_a_later_change_of_the_address_is_noticed(project: Project) -> None:
    app = load(project, "Engine('sql://staging')")
    app.f()
    app.db.url = "sql://production"
    assert app.f() == "sql://production"


@pytest.mark.parametrize(
    "database",
    [
        "Engine('sql://me:{}@host/shop')",
        "Engine('host=host password={}')",
        "Engine('sql://host', password='{}')",
    ],
)
def test_the_password_is_not_in_the_key(project: Project, database: str) -> None:
    keys = {load(project, database.format(password)).f.key_for() for password in ("old", "new")}
    assert len(keys) == 1


@pytest.mark.parametrize(("host", "is_shared"), [("localhost", False), ("db.example", True)])
def test_localhost_is_another_server_on_each_machine(
    project: Project, monkeypatch: pytest.MonkeyPatch, host: str, is_shared: bool
) -> None:
    app = load(project, f"Engine('sql://{host}:5432/shop')")
    before = app.f.key_for()
    monkeypatch.setattr(platform, "node", lambda: "the laptop of a colleague")
    assert (app.f.key_for() == before) is is_shared


def test_a_database_file_is_part_of_the_key(project: Project, tmp_path: Path) -> None:
    file = tmp_path / "shop.db"
    file.write_text("old")
    app = load(project, f"Engine('sql://', database={str(file)!r})")
    before = app.f.key_for()
    file.write_text("newer")
    assert app.f.key_for() != before


@pytest.mark.parametrize("database", ["Engine('sql:///shop')", "Engine('', database=':memory:')"])
def test_settings_without_a_host_or_a_file_give_no_key(project: Project, database: str) -> None:
    with pytest.raises(SerializationError, match=r"hash_by=\{driver\.Engine: "):
        load(project, database).f.key_for()


def test_an_engine_in_a_large_package_is_part_of_the_key(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packages, "MAX_WORK", 0)
    module = "import driver, os\ndb = driver.Engine(os.environ['DB'])\n"
    files = LIBRARY | {"shop/__init__.py": module + "def read(): return db.execute('')"}
    for url in ("sql://staging", "sql://production"):
        monkeypatch.setenv("DB", url)
        assert project.load(program("from shop import read", "return read()"), files).f() == url


@pytest.mark.usefixtures("lenient")
@pytest.mark.parametrize("advice", [r"hash_by=\{.*?\}", r"untracked=\[.*?\]"])
@pytest.mark.parametrize(
    ("above", "read"),
    [
        ("db = sqlite3.connect(':memory:')", "db"),
        ("import itertools\nNUMBERS = itertools.count(1)", "next(NUMBERS)"),
        ("import queue\nPOOL = [queue.Queue(), sqlite3.connect(':memory:')]", "len(POOL)"),
        ("class Store: db = sqlite3.connect(':memory:')", "Store()"),
    ],
)
def test_the_advice_for_an_unknown_database_works_when_pasted(
    project: Project, caplog: Log, above: str, read: str, advice: str
) -> None:
    def count_runs(options: str) -> int:
        app = project.load(program(f"import sqlite3\n{above}", f"return bool({read})", options))
        assert app.f() == app.f()
        return len(app.RUNS)

    assert count_runs("") == 2
    (warning,) = caplog.messages
    (option,) = re.findall(advice, warning)
    assert (count_runs(option), count_runs(option), caplog.messages) == (1, 0, [warning])
