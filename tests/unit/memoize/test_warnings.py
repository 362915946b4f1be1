"""Warnings are short and say what to do, and a costly miss says why."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

import tiercluster
from tiercluster.calls.api import NOT_CACHED, Swallowed
from tiercluster.common.messages import MAX_WARNING_CHARS
from tiercluster.errors import SerializationError
from tiercluster.memoize.caveats import Caveat, Caveats

Log = pytest.LogCaptureFixture


@pytest.mark.parametrize("length", [1, 30, 1000])
@pytest.mark.parametrize("count", [1, 3, 100])
def test_any_caveats_fit_three_lines_and_keep_their_remedies(
    caplog: Log, length: int, count: int
) -> None:
    caveats = Caveats("f" * length, object())
    for kind in range(5):
        for at in range(count):
            subject = f"{at}\n" * length
            caveats.add(Caveat(f"has flaw {kind} in {{}}", subject, f"Do {kind}", f"name{at}"))
    caveats.log()
    assert all(len(text) <= MAX_WARNING_CHARS and "\n" not in text for text in caplog.messages)
    assert all(f"flaw {kind}" in caplog.text and f"Do {kind}" in caplog.text for kind in range(5))


def test_a_long_error_fits_three_lines_and_keeps_its_advice(caplog: Log) -> None:
    Swallowed().note(SerializationError("bad\n" * 999 + "; do this"), NOT_CACHED, "f" * 999)
    (text,) = caplog.messages
    assert (len(text), "\n" in text, "do this" in text) == (MAX_WARNING_CHARS, False, True)


@pytest.mark.slow
def test_every_caveat_has_a_remedy_unless_it_quotes_an_error() -> None:
    sources = (path.read_bytes() for path in Path(tiercluster.__file__).parent.rglob("*.py"))
    nodes = (node for text in sources if b"Caveat(" in text for node in ast.walk(ast.parse(text)))
    assert {
        ast.unparse(node.args[0])
        for node in nodes
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "Caveat"
        if len(node.args) < 3 and "remedy" not in (word.arg for word in node.keywords)
    } == {"'runs without the cache: {}'", "'returns a result that is not cached: {}'"}
