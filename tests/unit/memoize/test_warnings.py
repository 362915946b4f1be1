"""Warnings are complete and say what to do, and normal behaviour gets none."""

from __future__ import annotations

import ast
import itertools
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import tiercluster
from tests.harness.pages import DOCS
from tests.harness.projects import Project
from tiercluster.errors import SerializationError
from tiercluster.memoize.calls import batches, cached_calls, call_loader
from tiercluster.memoize.caveats import Caveat, Caveats
from tiercluster.procedures.error_policy import NOT_CACHED
from tiercluster.procedures.failures import Swallowed
from tiercluster.values.encodings import COSTLY_S

Patch = pytest.MonkeyPatch
Log = pytest.LogCaptureFixture


def test_each_problem_gets_one_complete_line(caplog: Log) -> None:
    name = "f" * 100
    path = "/data" * 100
    caveats = Caveats(name, object())
    caveats.add(Caveat("reads {}", path, "Do this"), Caveat("writes {}", "a\nb", "Do that"))
    caveats.add(Caveat("reads {}", "more", "Do this"))
    caveats.log()
    assert caplog.messages == [
        f"{name} reads {path}, more. Do this",
        f"{name} writes a\\nb. Do that",
    ]


def test_a_long_error_is_logged_in_full(caplog: Log) -> None:
    Swallowed().note(SerializationError("bad\n" * 999 + "do this"), NOT_CACHED, "f" * 999)
    (text,) = caplog.messages
    assert text.startswith("f" * 999)
    assert "bad " * 999 + "do this" in text


@pytest.mark.slow
def test_every_caveat_has_a_remedy_unless_it_quotes_an_error() -> None:
    sources = (path.read_bytes() for path in Path(tiercluster.__file__).parent.rglob("*.py"))
    nodes = (node for text in sources if b"Caveat(" in text for node in ast.walk(ast.parse(text)))
    assert {
        ast.unparse(node.args[0])
        for node in nodes
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "Caveat"
        if len(node.args) < 3 and "remedy" not in (word.arg for word in node.keywords)
    } == {"RUNS_UNCACHED", "'returns a result that is not cached: {}'"}


def warning_texts(module: ast.Module) -> Iterator[str]:
    """Yield the source of each text that a module gives to `Caveat` or names ``..._WARNING``."""
    nodes = list(ast.walk(module))
    first_arguments = [
        node.args[0]
        for node in nodes
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "Caveat"
    ]
    names = {node.id for node in first_arguments if isinstance(node, ast.Name)}
    values = [node for node in first_arguments if not isinstance(node, ast.Name)]

    constants: dict[str, str] = {}
    for node in nodes:
        match node:
            case (
                ast.Assign(targets=[ast.Name(id=name)], value=value)
                | ast.AnnAssign(target=ast.Name(id=name), value=ast.expr() as value)
            ):
                constants[name] = ast.unparse(value)
                if name in names or name.endswith("_WARNING"):
                    values.append(value)

    for value in values:
        included = [
            constants.get(each.id, "") for each in ast.walk(value) if type(each) is ast.Name
        ]
        yield " ".join([ast.unparse(value), *included])


def test_every_warning_contains_a_heading_of_the_page_about_warnings() -> None:
    page = (DOCS / "functions/warnings.md").read_text(encoding="utf-8")
    headings = re.findall(r'^### "…?(.+?)…?"$', page.lower(), re.MULTILINE)

    sources = (path.read_bytes() for path in Path(tiercluster.__file__).parent.rglob("*.py"))
    modules = [ast.parse(source) for source in sources if b"Caveat" in source]
    texts = [text.lower() for module in modules for text in warning_texts(module)]

    assert len(texts) > len(headings) / 2, "the search no longer finds the warnings"
    assert [text for text in texts if not any(heading in text for heading in headings)] == []


@pytest.mark.parametrize("decorator", ["cached", "batched"])
def test_recomputing_a_costly_result_after_a_change_is_silent(
    project: Project, caplog: Log, monkeypatch: Patch, decorator: str
) -> None:
    program = """
        from caches import cache

        RATE = 1

        @cache.$decorator
        def f(items):
            return [item * RATE for item in items]
    """
    clock = itertools.count(step=2 * COSTLY_S)  # Every run seems to be costly.
    for module in (cached_calls, call_loader, batches):
        monkeypatch.setattr(module, "monotonic", lambda: next(clock))

    app = project.load(program, decorator=decorator)
    for app.RATE in (1, 2):
        assert app.f([1]) == [app.RATE]
    assert caplog.messages == []


@pytest.mark.parametrize("name", ["x", "tagger"])
def test_the_advice_for_an_object_that_changes_with_use_keeps_it_in_the_key(
    project: Project, caplog: Log, name: str
) -> None:
    program = """
        import tiercluster
        from caches import RUNS, cache

        class Tagger:
            def __init__(self, name):
                self.model = [name]

            def tag(self):
                self.model.append("a new word")
                return self.model[0]

        tagger = $value

        @cache.cached
        def f(x):
            RUNS.append(x)
            return $name.tag()
    """

    def run(value: str) -> tuple[str, int]:
        app = project.load(program, value=value, name=name)
        return app.f(app.tagger if name == "x" else 0), len(app.RUNS)

    run("Tagger('a')")
    assert "tiercluster.constant()" in caplog.text
    assert "untracked" not in caplog.text
    caplog.clear()
    answers = [run(f"tiercluster.constant(Tagger({model!r}))") for model in "aab"]
    assert (answers, caplog.messages) == ([("a", 1), ("a", 0), ("b", 1)], [])


@pytest.mark.slow_after_first
@pytest.mark.parametrize("name", ["x", "dice"])
@pytest.mark.parametrize("value", ["random.Random(1)", "numpy.random.default_rng(1)"])
def test_the_advice_for_a_generator_object_is_a_seed(
    project: Project, caplog: Log, name: str, value: str
) -> None:
    program = """
        import numpy, random
        from caches import cache

        dice = $value

        @cache.cached
        def f(x):
            return $name.random()
    """
    app = project.load(program, value=value, name=name)
    app.f(app.dice if name == "x" else 0)
    (warning,) = caplog.messages
    assert "a seed" in warning
    assert "constant" not in warning


def test_an_attribute_that_a_package_loads_on_first_use_is_cached_in_silence(
    project: Project, caplog: Log
) -> None:
    program = """
        import tools
        from caches import RUNS, cache

        @cache.cached
        def f(x):
            RUNS.append(x)
            return tools.scale(x) if x else 0
    """
    files = {
        "tools/__init__.py": """
            import lazy
            __getattr__ = lazy.attach(__name__)
        """,
        "tools/basic.py": "def scale(x): return $factor * x",
        "lazy.dist-info/RECORD": "lazy.py,,",
        "lazy.py": """
            import importlib, sys

            def attach(package):
                def load(name):
                    value = getattr(importlib.import_module(f"{package}.basic"), name)
                    setattr(sys.modules[package], name, value)
                    return value
                return lambda name: load(name) if name == "scale" else getattr(object(), name)
        """,
    }

    def run(factor: int) -> tuple[int, int]:
        app = project.load(program, files, factor=factor)
        return app.f(1), len(app.RUNS)

    assert [run(2), run(2), run(3)] == [(2, 1), (2, 0), (3, 1)]
    assert caplog.messages == []
