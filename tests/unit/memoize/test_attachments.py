"""The user's code is part of the key even if it is only attached to a class of a library."""

from __future__ import annotations

import fractions
import string
from collections.abc import Iterator
from typing import Any

import pandas as pd
import pytest

from tests.harness.projects import Project
from tiercluster import Client

pytestmark = pytest.mark.filterwarnings("ignore:registration of accessor")

PROGRAM = """
    import fractions, functools, pandas as pd
    from caches import RUNS, cache

    RATE = $rate
    $attachment

    @cache.cached($options)
    def f(x=0):
        RUNS.append(x)
        $body
"""
ACCESSOR = """
    @pd.api.extensions.register_dataframe_accessor("shop")
    class Shop:
        def __init__(self, frame): self.frame = frame
        def gross(self): return RATE
"""
GROUPS = type(pd.DataFrame({"a": [1]}).groupby("a"))


@pytest.fixture(autouse=True)
def restored_classes() -> Iterator[None]:
    members = {kind: dict(vars(kind)) for kind in (pd.DataFrame, GROUPS, fractions.Fraction)}
    yield
    for kind, originals in members.items():
        for name, member in list(vars(kind).items()):
            if name not in originals:
                delattr(kind, name)
            elif member is not originals[name]:
                setattr(kind, name, originals[name])


def load(
    project: Project, body: str, attachment: str = "", rate: int = 2, options: str = ""
) -> Any:
    return project.load(PROGRAM, body=body, attachment=attachment, rate=rate, options=options)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("attachment", "read"),
    [
        pytest.param(ACCESSOR, "pd.DataFrame({'a': [1]}).shop.gross()", id="an accessor"),
        ("pd.DataFrame.gross = lambda self: RATE", "pd.DataFrame({'a': [1]}).gross()"),
        ("pd.DataFrame.gross = property(lambda self: RATE)", "pd.DataFrame({'a': [1]}).gross"),
        ("pd.DataFrame.sum = lambda self: RATE", "pd.DataFrame({'a': [1]}).sum()"),
        (
            "pd.DataFrame.gross = functools.partialmethod(lambda self, rate: rate, RATE)",
            "pd.DataFrame({'a': [1]}).gross()",
        ),
        (
            "pd.api.typing.DataFrameGroupBy.gross = lambda self: RATE",
            "pd.DataFrame({'a': [1]}).groupby('a').gross()",
        ),
        ("fractions.Fraction.__neg__ = lambda self: RATE", "-fractions.Fraction(x)"),
    ],
)
def test_an_edit_of_attached_code_recomputes(project: Project, attachment: str, read: str) -> None:
    outcomes = []
    for rate in (2, 3, 3):
        app = load(project, f"return {read}", attachment, rate)
        outcomes.append((app.f(), len(app.RUNS)))
    assert outcomes == [(2, 1), (3, 1), (3, 0)]


def test_the_class_may_come_from_an_argument_an_item_or_another_library(
    project: Project, cache: Client
) -> None:
    program = """
        import pandas as pd, pyarrow
        from caches import cache

        RATE = $rate
        $accessor

        @cache.cached
        def of_library():
            return pyarrow.table({"a": [1]}).to_pandas().shop.gross()
    """
    frame = pd.DataFrame({"a": [1]})
    of_argument = cache.cached(lambda table: table.shop.gross())
    of_items = cache.batched(lambda tables: [table.shop.gross() for table in tables])
    for rate in (2, 3):
        app = project.load(program, rate=rate, accessor=ACCESSOR)
        assert [of_argument(frame), *of_items([frame]), app.of_library()] == [rate] * 3


def test_a_method_that_is_replaced_between_calls_is_noticed(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill = cache.cached(lambda template: template.substitute())
    template = string.Template("plain")
    with monkeypatch.context() as patches:
        assert fill(template) == "plain"
        patches.setattr(string.Template, "substitute", lambda self: "patched")
        assert fill(template) == "patched"
    assert fill(template) == "plain"


def test_a_result_is_not_stored_under_a_key_that_lacks_an_attachment(project: Project) -> None:
    app = load(project, "return pd.DataFrame({'a': [1]}).groupby('a').gross()")
    app.f.key_for()
    for rate in (2, 3, 3):
        GROUPS.gross = eval(f"lambda self: {rate}", vars(app))  # noqa: S307 - as the project's code
        assert app.f() == rate
    assert len(app.RUNS) == 2


def test_a_function_that_attaches_its_own_code_is_stored(project: Project) -> None:
    body = """
        pd.DataFrame.gross = lambda self: RATE
        return pd.DataFrame({"a": [1]}).gross()
    """
    app = load(project, body)
    assert app.f() == 2
    del pd.DataFrame.gross
    assert (app.f(), len(app.RUNS)) == (2, 1)


@pytest.mark.parametrize(
    ("body", "options"),
    [("return x", ""), ("return pd.DataFrame({'a': [1]})", "untracked=['DataFrame.shop']")],
)
def test_an_attachment_that_cannot_matter_is_not_in_the_key(
    project: Project, body: str, options: str
) -> None:
    key_without = load(project, body, options=options).f.key_for()
    assert load(project, body, ACCESSOR, options=options).f.key_for() == key_without
