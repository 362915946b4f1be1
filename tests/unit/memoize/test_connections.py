"""A function that reads a connection in a global runs uncached, until `hash_by` identifies it."""

from __future__ import annotations

import re

import pytest

from tests.harness.projects import Project, fill
from tiercluster.errors import SerializationError
from tiercluster.memoize.reach import packages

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


# The connection is closed at once, or Python would warn of it in some later test.
CONNECT = """
    def connect():
        connection = sqlite3.connect(":memory:")
        connection.close()
        return connection
"""
READS_FROM_SHOP = """
    import driver, sqlite3
    from caches import cache
    from shop import read

    @cache.cached($options)
    def f():
        return read()
"""


@pytest.mark.usefixtures("lenient")
@pytest.mark.parametrize(
    "database", ["Engine('$url')", "Sessions(Engine('$url'))", "Store('$url')"]
)
def test_two_databases_share_no_result_with_or_without_the_advice(
    project: Project, caplog: Log, database: str
) -> None:
    program = """
        import driver
        from caches import RUNS, cache
        from driver import Engine, Sessions

        class Store:
            def __init__(self, url): self.engine = Engine(url)
            def execute(self, query): return self.engine.execute(query)

        db = $database

        @cache.cached($options)
        def f(x=0):
            RUNS.append(x)
            return db.execute(str(x))
    """

    def run(url: str, options: str = "") -> tuple[str, int]:
        app = project.load(program, LIBRARY, database=database, url=url, options=options)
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
    shop = """
        import driver, os
        db = driver.Engine(os.environ["DB"])
        def read(): return db.execute("")
    """
    monkeypatch.setattr(packages, "MAX_FOLLOWED_BYTES", 0)
    files = LIBRARY | {"shop/__init__.py": shop}
    for url in ("sql://staging", "sql://production"):
        monkeypatch.setenv("DB", url)
        assert project.load(READS_FROM_SHOP, files, options="").f() == url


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
    shop = """
        import driver, sqlite3
        $connect
        db = $database
        def read(): return bool(db)
    """
    monkeypatch.setattr(packages, "MAX_FOLLOWED_BYTES", 0)
    files = LIBRARY | {"shop/__init__.py": fill(shop, connect=CONNECT, database=database)}

    def key_with(options: str) -> object:
        return project.load(READS_FROM_SHOP, files, options=options).f.key_for()

    with pytest.raises(SerializationError, match=rf"{kind}: .*untracked=\['db'\]"):
        key_with("")
    assert key_with("untracked=['db']")
    assert key_with(f"hash_by={{{kind}: lambda value: 'shop.db'}}")


def test_other_unhashable_objects_in_a_large_package_need_a_declaration(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = """
        import driver
        numbers = driver.Sessions(iter([]))
        def read(): return bool(numbers)
    """
    monkeypatch.setattr(packages, "MAX_FOLLOWED_BYTES", 0)
    files = LIBRARY | {"shop/__init__.py": shop}

    with pytest.raises(SerializationError, match=r"untracked=\['numbers'\]"):
        project.load(READS_FROM_SHOP, files, options="").f.key_for()
    assert project.load(READS_FROM_SHOP, files, options="untracked=['numbers']").f.key_for()


SETTINGS = """
class Settings:
    def __init__(self):
        variables = {name.lower(): value for name, value in os.environ.items()}
        for field in type(self).__annotations__:
            setattr(self, field, variables[self.options["prefix"] + field])
"""


SHOPS = {
    "a memo": """
        import functools, os
        @functools.cache
        def read(): return os.environ["APP_DB"]
        read()
    """,
    "a field": """
        from driver import Settings
        class Mine(Settings):
            app_db: str
            options = {"prefix": ""}
        def read(): return Mine().app_db
    """,
    "a field with a prefix": """
        from driver import Settings
        class Mine(Settings):
            db: str
            options = {"prefix": "app_"}
        def read(): return Mine().db
    """,
}


@pytest.mark.parametrize("kind", SHOPS)
def test_an_address_that_a_large_package_takes_from_the_environment_is_an_input(
    project: Project, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(packages, "MAX_FOLLOWED_BYTES", 0)
    files = LIBRARY | {"driver.py": DRIVER + SETTINGS, "shop/__init__.py": SHOPS[kind]}
    for url in ("sql://staging", "sql://production"):
        monkeypatch.setenv("APP_DB", url)
        assert project.load(READS_FROM_SHOP, files, options="").f() == url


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
    program = """
        import driver
        from caches import cache

        class Order(driver.Model, database=driver.Database("$url")):
            pass

        @cache.cached
        def f():
            return Order.select()
    """
    for url in ("sql://staging", "sql://production"):
        assert project.load(program, LIBRARY | {"driver.py": DRIVER + ORM}, url=url).f() == url


@pytest.mark.usefixtures("lenient")
@pytest.mark.parametrize("advice", [r"hash_by=\{.*?\}", r"untracked=\[.*?\]"])
@pytest.mark.parametrize(
    ("definition", "read"),
    [
        ("db = connect()", "db"),
        ("NUMBERS = itertools.cycle([1])", "next(NUMBERS)"),
        ("POOL = [queue.Queue(), connect()]", "len(POOL)"),
        ("class Store: db = connect()", "Store()"),
    ],
)
def test_the_advice_for_an_unknown_database_works_when_pasted(
    project: Project, caplog: Log, definition: str, read: str, advice: str
) -> None:
    template = """
        import itertools, queue, sqlite3
        from caches import RUNS, cache

        $connect
        $definition

        @cache.cached($options)
        def f():
            RUNS.append(0)
            return bool($read)
    """
    program = fill(template, connect=CONNECT, definition=definition, read=read)

    def count_runs(options: str) -> int:
        app = project.load(program, options=options)
        assert app.f() == app.f()
        return len(app.RUNS)

    assert count_runs("") == 2
    (warning,) = caplog.messages
    (option,) = re.findall(advice, warning)
    option = option.replace("ADDRESS", "'shop.db'")
    assert (count_runs(option), count_runs(option), caplog.messages) == (1, 0, [warning])


def test_an_unhashable_setting_that_the_code_does_not_read_is_harmless(project: Project) -> None:
    program = """
        import driver
        from caches import RUNS, cache

        @cache.cached
        def draw():
            RUNS.append(0)
            return driver.draw()

        @cache.cached
        def has_secrets():
            return bool(driver.secrets)
    """
    driver = """
        secrets = iter([])
        def draw(): return 1
    """
    app = project.load(program, LIBRARY | {"driver.py": driver})
    assert (app.draw(), app.draw(), len(app.RUNS)) == (1, 1, 1)
    with pytest.raises(SerializationError, match=r"driver\.secrets cannot be hashed"):
        app.has_secrets.key_for()
