"""Finds the files behind a database engine, a connection or a view, which no string names."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from tiercluster.platforms.paths import os_path

_FILE_BACKENDS = ("sqlite", "duckdb")
_DUCKDB_SUFFIXES = (".duckdb", ".ddb", ".db")
_VIEWS_QUERY = "SELECT sql FROM duckdb_views() WHERE NOT internal"
_QUOTED = re.compile(r"'([^']+)'|\"([^\"]+)\"")


def files_behind(value: Any) -> list[str]:
    """Return the files of an SQLite or DuckDB database that a value is a handle for, if any."""
    package = str(type(value).__module__).partition(".")[0].lstrip("_")
    # A closed connection raises, and so does one that belongs to another thread.
    with suppress(Exception):
        if package in ("sqlalchemy", "sqlmodel"):
            return _file_of_engine(value)
        if package == "sqlite3" and type(value).__name__ == "Connection":
            return [row[2] for row in _query_sqlite(value, "PRAGMA database_list") if row[2]]
        if package == "duckdb" and type(value).__name__ == "DuckDBPyConnection":
            return _query_duckdb(value, "SELECT path FROM duckdb_databases()")
    return []


def _file_of_engine(value: Any) -> list[str]:
    """Return the file of an engine, or of a session, session factory or connection that has one."""
    # A session has its engine in ``bind``, and a session factory in ``kw["bind"]``.
    attributes = vars(value)
    engine = attributes.get("bind") or attributes.get("kw", {}).get("bind") or value
    for inner_engine in ("sync_engine", "engine"):  # of an async engine, and of a connection
        engine = vars(engine).get(inner_engine, engine)

    url = vars(engine).get("url")
    if url is None or not url.database or url.get_backend_name() not in _FILE_BACKENDS:
        return []
    return [url.database.removeprefix("file:")]


def _query_sqlite(connection: Any, query: str) -> list[Any]:
    cursor = connection.cursor()
    cursor.row_factory = None
    rows: list[Any] = cursor.execute(query).fetchall()
    return rows


def _query_duckdb(connection: Any, query: str) -> list[str]:
    with connection.cursor() as cursor:  # the connection itself may have a pending result
        return [text for (text,) in cursor.execute(query).fetchall() if text]


def names_in_views(file_names: Iterable[str]) -> Iterator[str]:
    """Yield the quoted names in the views of the DuckDB databases among some files."""
    for name in file_names:
        if name.endswith(_DUCKDB_SUFFIXES) and os_path.isfile(name):
            for view in _read_views(name):
                yield from (single or double for single, double in _QUOTED.findall(view))


def _read_views(name: str) -> list[str]:
    """Return the SQL of each view in a DuckDB file, or nothing if the file cannot be opened."""
    duckdb = sys.modules.get("duckdb")
    if duckdb is None:
        return []

    # Try the safest settings first: if the file turns out to be SQLite's, DuckDB must not download
    # an extension for it. But if the program has the database open, DuckDB refuses any settings
    # that differ from the program's. So the usual ones are tried next.
    settings_to_try: list[dict[str, Any]] = [
        {"read_only": True, "config": {"autoinstall_known_extensions": False}},
        {"read_only": True},
        {},
    ]
    for settings in settings_to_try:
        try:
            with duckdb.connect(name, **settings) as connection:
                return _query_duckdb(connection, _VIEWS_QUERY)
        except duckdb.ConnectionException:  # the program has it open with other settings
            continue
        except duckdb.Error:
            return []
    return []
