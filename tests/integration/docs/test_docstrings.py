"""What `help()` shows: the examples in the docstrings run, and the signatures read well."""

from __future__ import annotations

import ast
import doctest
import inspect
import os
import pydoc
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import tiercluster
from tests import ROOT
from tiercluster import Client, testing


def public_objects() -> dict[str, Any]:
    """Return the public functions, classes and methods by name."""
    objects: dict[str, Any] = {}
    for module in (tiercluster, testing):
        for name in module.__all__:
            exported = getattr(module, name)
            objects[name] = exported
            if inspect.isclass(exported):
                for method_name, method in inspect.getmembers(exported, inspect.isroutine):
                    if not method_name.startswith("_"):
                        objects[f"{name}.{method_name}"] = method
    return {name: member for name, member in objects.items() if is_ours(member)}


def is_ours(member: Any) -> bool:
    return callable(member) and (getattr(member, "__module__", None) or "").startswith(
        "tiercluster"
    )


def docstrings_with_examples() -> dict[str, str]:
    objects = {"tiercluster": tiercluster, **public_objects()}
    return {
        name: member.__doc__ for name, member in objects.items() if ">>>" in (member.__doc__ or "")
    }


EXAMPLES = docstrings_with_examples()


@pytest.fixture
def session(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    """The globals of an interactive session, in which ``cache`` is an empty local cache."""
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "XDG_CACHE_HOME", "XDG_STATE_HOME", "LOCALAPPDATA"):
        monkeypatch.setenv(name, str(tmp_path))
    for name in list(os.environ):
        if name.startswith("TIERCLUSTER_"):
            monkeypatch.delenv(name)

    main = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)
    names = vars(main)
    with tiercluster.connect() as cache:
        names.update(tiercluster=tiercluster, cache=cache)
        yield names

    # An example may have opened a client of its own.
    for value in names.values():
        if isinstance(value, Client):
            value.close()


@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_prints_what_it_shows(
    name: str, session: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    example = doctest.DocTestParser().get_doctest(EXAMPLES[name], {}, name, None, 0)
    example.globs = session  # the parser would make a copy

    report: list[str] = []
    results = doctest.DocTestRunner(verbose=False).run(
        example, out=report.append, clear_globs=False
    )
    assert results.failed == 0, "".join(report)
    assert caplog.messages == []


def test_the_main_names_have_examples() -> None:
    functions = {"connect", "local", "constant", "export_archive", "import_archive"}
    clients = {"Client", "AsyncClient"}
    methods = {f"Client.{name}" for name in ("cached", "batched", "get", "set", "delete")}
    helpers = {f"CachedFunction.{name}" for name in ("explain", "invalidate", "clear")}
    assert functions | clients | methods | helpers <= EXAMPLES.keys()


def test_the_help_of_the_package_starts_with_the_decorator_and_shows_the_public_names() -> None:
    text = pydoc.plain(pydoc.render_doc(tiercluster))
    assert "@cache.cached" in "".join(text.splitlines()[:15])
    assert "class Client(" in text
    assert "    connect(" in text


def test_no_parameter_is_called_first() -> None:
    """That name tells a reader nothing about what to pass."""
    offenders = []
    for name, member in public_objects().items():
        function = member.__init__ if inspect.isclass(member) else member
        if "first" in inspect.signature(function).parameters:
            offenders.append(name)
    assert offenders == []


def test_no_parameter_of_an_adapter_or_of_admin_is_called_first() -> None:
    """This reads the source, because importing an adapter needs its framework."""
    package = ROOT / "tiercluster"
    paths = [*package.glob("contrib/*.py"), package / "telemetry.py", package / "client/admin.py"]
    for path in paths:
        nodes = ast.walk(ast.parse(path.read_text("utf-8")))
        assert "first" not in {node.arg for node in nodes if isinstance(node, ast.arg)}, path
