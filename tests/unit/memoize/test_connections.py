"""A function that reads a connection in a global runs uncached, until `hash_by` identifies it."""

from __future__ import annotations

import re
from typing import Any

import pytest

from tests.harness.projects import Project
from tiercluster.errors import SerializationError
from tiercluster.memoize.reach import packages

from .programs import program

Log = pytest.LogCaptureFixture

DRIVER = """
import os, time
class Connection:
    def __init__(self, options): self.host, self.opened_at = options.get("host"), time.time()
class Pool:
    def __init__(self, creator):
        self._creator, self._idle, self._tickets = creator, [], iter([])
        self._pid, self._created_at, self.uses = os.getpid(), time.time(), 0
    def get(self):
        self.uses += 1
        self._idle.append(self._creator())
class Engine:
    def __init__(self, url, **options):
        self.url, self._statements = url, {}
        self.pool = Pool(lambda: Connection(options))
    def __repr__(self): return f"Engine({self.url})"
    def connect(self): self.pool.get()
    def execute(self, query):
        self._statements[query] = query.upper()
        self.pool.get()
        return self.url
class Table:
    def __init__(self, connection): self._connection = connection
    def __eq__(self, other): return self._connection == other._connection
class Sessions:
    def __init__(self, engine): self._engine = engine
    def __call__(self): return self._engine
    def execute(self, query): return self().execute(query)
"""
LIBRARY = {"driver.py": DRIVER, "driver.dist-info/RECORD": "driver.py,,"}
# The connection is closed at once, or Python 3.13 and newer would warn of it in some later test.
SQLITE = """
import sqlite3
def connect():
    connection = sqlite3.connect(":memory:")
    connection.close()
    return connection
"""
HEAD = """
import driver
from driver import *
class Store:
    def __init__(self, url): self.engine = Engine(url)
    def execute(self, query): return self.engine.execute(query)
"""


def load(project: Project, database: str, options: str = "") -> Any:
    source = program(f"{HEAD}db = {database}", "return db.execute(str(x))", options)
    return project.load(source, LIBRARY)


@pytest.mark.usefixtures("lenient")
@pytest.mark.parametrize("database", ["Engine({!r})", "Sessions(Engine({!r}))", "Store({!r})"])
def test_two_databases_share_no_result_with_or_without_the_advice(
    project: Project, caplog: Log, database: str
) -> None:
    def run(url: str, options: str = "") -> tuple[str, int]:
        app = load(project, database.format(url), options)
        assert app.f() == app.f()
        return app.f(), len(app.RUNS)

    assert [run("staging"), run("production")] == [("staging", 3), ("production", 3)]
    (option,) = re.findall(r"hash_by=\{.*?\}", caplog.messages[0])
    caplog.clear()

    runs = [run(url, option) for url in ("staging", "staging", "production")]
    assert runs == [("staging", 1), ("staging", 0), ("production", 1)]
    assert caplog.messages == []


@pytest.mark.usefixtures("lenient")
def test_an_engine_in_a_large_package_is_not_overlooked(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packages, "MAX_FOLLOWED_BYTES", 0)
    module = "import driver, os\ndb = driver.Engine(os.environ['DB'])\n"
    files = LIBRARY | {"shop/__init__.py": module + "def read(): return db.execute('')"}
    for url in ("sql://staging", "sql://production"):
        monkeypatch.setenv("DB", url)
        assert project.load(program("from shop import read", "return read()"), files).f() == url


@pytest.mark.parametrize(
    ("database", "kind"),
    [
        ("connect()", "sqlite3.Connection"),
        ("driver.Engine('')", "driver.Engine"),
        ("driver.Sessions({'bind': driver.Engine('')})", "driver.Engine"),
        ("driver.Table(connect())", "sqlite3.Connection"),
    ],
)
def test_a_connection_in_a_large_package_needs_the_advice(
    project: Project, monkeypatch: pytest.MonkeyPatch, database: str, kind: str
) -> None:
    monkeypatch.setattr(packages, "MAX_FOLLOWED_BYTES", 0)
    module = f"import driver{SQLITE}db = {database}\ndef read(): return bool(db)"

    def key_with(options: str) -> object:
        source = program("import driver, sqlite3\nfrom shop import read", "return read()", options)
        return project.load(source, LIBRARY | {"shop/__init__.py": module}).f.key_for()

    with pytest.raises(SerializationError, match=rf"{kind}: .*untracked=\['db'\]"):
        key_with("")
    assert key_with("untracked=['db']")
    assert key_with(f"hash_by={{{kind}: lambda value: 'shop.db'}}")


def test_other_unhashable_objects_in_a_large_package_need_a_declaration(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packages, "MAX_FOLLOWED_BYTES", 0)
    module = "import driver\nnumbers = driver.Sessions(iter([]))\ndef read(): return bool(numbers)"
    files = LIBRARY | {"shop/__init__.py": module}

    source = program("from shop import read", "return read()")
    with pytest.raises(SerializationError, match=r"untracked=\['numbers'\]"):
        project.load(source, files).f.key_for()

    source = program("from shop import read", "return read()", "untracked=['numbers']")
    assert project.load(source, files).f.key_for()


SETTINGS = """
import functools
class Settings:
    def __init__(self):
        variables = {name.lower(): value for name, value in os.environ.items()}
        for field in type(self).__annotations__:
            setattr(self, field, variables[self.options["prefix"] + field])
"""


@pytest.mark.parametrize(
    "module",
    [
        "@functools.cache\ndef read(): return os.environ['APP_DB']\nread()",
        "class Mine(Settings): app_db: str; options = {'prefix': ''}\n"
        "def read(): return Mine().app_db",
        "class Mine(Settings): db: str; options = {'prefix': 'app_'}\ndef read(): return Mine().db",
    ],
)
def test_an_address_that_a_large_package_takes_from_the_environment_is_an_input(
    project: Project, monkeypatch: pytest.MonkeyPatch, module: str
) -> None:
    monkeypatch.setattr(packages, "MAX_FOLLOWED_BYTES", 0)
    files = {"driver.py": DRIVER + SETTINGS, "shop/__init__.py": f"from driver import *\n{module}"}
    for url in ("sql://staging", "sql://production"):
        monkeypatch.setenv("APP_DB", url)
        app = project.load(program("from shop import read", "return read()"), LIBRARY | files)
        assert app.f() == url


ORM = """
class Database(Engine):
    def close(self): pass
class Metadata:
    def __init__(self, database): self.database = database
class Model:
    def __init_subclass__(cls, database): cls._meta = Metadata(database)
    @classmethod
    def select(cls): return cls._meta.database.execute("")
"""


@pytest.mark.usefixtures("lenient")
def test_the_database_of_a_model_is_not_overlooked(project: Project) -> None:
    for url in ("sql://staging", "sql://production"):
        above = f"import driver\nclass Order(driver.Model, database=driver.Database({url!r})): pass"
        source = program(above, "return Order.select()")
        assert project.load(source, LIBRARY | {"driver.py": DRIVER + ORM}).f() == url


@pytest.mark.usefixtures("lenient")
@pytest.mark.parametrize("advice", [r"hash_by=\{.*?\}", r"untracked=\[.*?\]"])
@pytest.mark.parametrize(
    ("above", "read"),
    [
        ("db = connect()", "db"),
        ("import itertools\nNUMBERS = itertools.cycle([1])", "next(NUMBERS)"),
        ("import queue\nPOOL = [queue.Queue(), connect()]", "len(POOL)"),
        ("class Store: db = connect()", "Store()"),
    ],
)
def test_the_advice_for_an_unknown_database_works_when_pasted(
    project: Project, caplog: Log, above: str, read: str, advice: str
) -> None:
    def count_runs(options: str) -> int:
        app = project.load(program(SQLITE + above, f"return bool({read})", options))
        assert app.f() == app.f()
        return len(app.RUNS)

    assert count_runs("") == 2
    (warning,) = caplog.messages
    (option,) = re.findall(advice, warning)
    option = option.replace("ADDRESS", "'shop.db'")
    assert (count_runs(option), count_runs(option), caplog.messages) == (1, 0, [warning])


def test_an_unhashable_setting_that_the_code_does_not_read_is_harmless(project: Project) -> None:
    library = LIBRARY | {"driver.py": "secrets = iter([])\ndef draw(): return 1"}
    app = project.load(program("import driver", "return driver.draw()"), library)
    assert (app.f(), app.f(), len(app.RUNS)) == (1, 1, 1)

    reader = project.load(program("import driver", "return bool(driver.secrets)"), library)
    with pytest.raises(SerializationError, match=r"driver\.secrets cannot be hashed"):
        reader.f.key_for()
