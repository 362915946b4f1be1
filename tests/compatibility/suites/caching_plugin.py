"""A pytest plugin that caches a library's public functions, and reports on each test and call.

It runs in a process of its own, and so imports nothing from our tests.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import json
import logging
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import tiercluster
from tiercluster.memoize.catalog.hits import Hits

MAX_ITEMS = 20  # of a container, that are described
MAX_DEPTH = 4

Function = Callable[..., Any]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--functions-of", action="append", help="a module")
    parser.addoption("--store", help="the cache's directory; without it, calls are only recorded")
    parser.addoption("--report", help="the JSON file to write")


def pytest_configure(config: pytest.Config) -> None:
    recorder = Recorder()
    config.pluginmanager.register(recorder)
    logging.getLogger("tiercluster").addHandler(recorder)
    decorate = recorder.recorded
    if config.option.store:
        decorate = tiercluster.local(config.option.store, timeout=60).cached
        # The classes are patched, so that the tests get the very objects that a user would.
        tiercluster.CachedFunction.__call__ = recorder.recorded(tiercluster.CachedFunction.__call__)
        Hits.add = recorder.counted(Hits.add)
    for module in config.option.functions_of:
        for name, function in list(public_functions(module)):
            replace(module, name, decorate(function))


def public_functions(module: str) -> Iterator[tuple[str, Function]]:
    for name, value in vars(importlib.import_module(module)).items():
        if inspect.isfunction(value) and not name.startswith("_"):
            home = inspect.unwrap(value).__globals__["__name__"]  # pandas rewrites `__module__`
            if home.startswith(module):
                yield name, value


def replace(module: str, name: str, decorated: Function) -> None:
    """Replace a function in its module, and in the packages above that export it."""
    original = getattr(sys.modules[module], name)
    while module:
        if vars(sys.modules[module]).get(name) is original:
            setattr(sys.modules[module], name, decorated)
        module = module.rpartition(".")[0]


class Recorder(logging.Handler):
    """Collects the fields of a `Report`. Calls within other recorded calls are left out."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._warnings: list[str] = []
        self._failures: dict[str, str] = {}
        self._results = defaultdict[str, list[str]](list)
        self._hits = 0
        self._test = ""
        self._depth = 0

    def recorded(self, function: Function) -> Function:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            self._depth += 1
            try:
                result = function(*args, **kwargs)
                if self._depth == 1:
                    self._results[self._test].append(described(result))
                return result
            finally:
                self._depth -= 1

        return call

    def counted(self, note_hit: Function) -> Function:
        def note(*args: Any, **kwargs: Any) -> Any:
            if self._depth == 1:
                self._hits += 1
            return note_hit(*args, **kwargs)

        return note

    def emit(self, record: logging.LogRecord) -> None:
        self._warnings.append(record.getMessage())

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._test = nodeid

    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        if not self._failures.get(self._test):
            self._failures[self._test] = call.excinfo.exconly() if call.excinfo else ""

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        report = {
            "failures": self._failures,
            "results": self._results,
            "hits": self._hits,
            "warnings": self._warnings,
        }
        Path(session.config.option.report).write_text(json.dumps(report))


def described(value: Any, depth: int = MAX_DEPTH) -> str:
    """Return a value's types, contents and order, in a text that is the same in each process."""
    if not depth or callable(value):
        return "..."
    if isinstance(value, set | frozenset):
        parts = sorted(described(item, depth - 1) for item in value)
    elif isinstance(value, dict | list | tuple):
        items = list(value.items() if isinstance(value, dict) else value)
        parts = [str(len(items)), *(described(item, depth - 1) for item in items[:MAX_ITEMS])]
    else:
        parts = [re.sub(r"0x[0-9a-f]+", "", repr(value))]
    return f"{type(value).__name__}({', '.join(parts)})"
