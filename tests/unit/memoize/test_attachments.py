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

from .programs import program

pytestmark = pytest.mark.filterwarnings("ignore:registration of accessor")

ACCESSOR = """
@pd.api.extensions.register_dataframe_accessor("shop")
class Shop:
    def __init__(self, frame): self.frame = frame
    def gross(self): return RATE
"""
HEAD = "import fractions, pandas as pd\nRATE = %d\n"
FRAME = "pd.DataFrame({'a': [1]})"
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


@pytest.mark.parametrize(
    ("attachment", "read"),
    [
        (ACCESSOR, f"{FRAME}.shop.gross()"),
        ("pd.DataFrame.gross = lambda self: RATE", f"{FRAME}.gross()"),
        ("pd.DataFrame.gross = property(lambda self: RATE)", f"{FRAME}.gross"),
        ("pd.DataFrame.sum = lambda self: RATE", f"{FRAME}.sum()"),
        (
            "pd.DataFrame.gross = functools.partialmethod(lambda self, rate: rate, RATE)",
            f"{FRAME}.gross()",
        ),
        (
            "pd.api.typing.DataFrameGroupBy.gross = lambda self: RATE",
            f"{FRAME}.groupby('a').gross()",
        ),
        ("fractions.Fraction.__neg__ = lambda self: RATE", "-fractions.Fraction(x)"),
    ],
)
def test_an_edit_of_attached_code_recomputes(project: Project, attachment: str, read: str) -> None:
    outcomes = []
    for rate in (2, 3, 3):
        app = project.load(program(HEAD % rate + attachment, f"return {read}"))
        outcomes.append((app.f(), len(app.RUNS)))
    assert outcomes == [(2, 1), (3, 1), (3, 0)]


def test_the_class_may_come_from_an_argument_an_item_or_another_library(
    project: Project, cache: Client
) -> None:
    frame = pd.DataFrame({"a": [1]})
    of_argument = cache.cached(lambda table: table.shop.gross())
    of_items = cache.batched(lambda tables: [table.shop.gross() for table in tables])
    above = "import pyarrow"
    for rate in (2, 3):
        body = "return pyarrow.table({'a': [1]}).to_pandas().shop.gross()"
        app = project.load(program(HEAD % rate + ACCESSOR + above, body))
        assert [of_argument(frame), *of_items([frame]), app.f()] == [rate] * 3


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
    app = project.load(program(HEAD % 2, f"return {FRAME}.groupby('a').gross()"))
    app.f.key_for()
    for rate in (2, 3, 3):
        GROUPS.gross = project_function(app, f"lambda self: {rate}")
        assert app.f() == rate
    assert len(app.RUNS) == 2


def project_function(app: Any, source: str) -> Any:
    return eval(source, vars(app))  # noqa: S307


def test_a_function_that_attaches_its_own_code_is_stored(project: Project) -> None:
    body = f"pd.DataFrame.gross = lambda self: RATE\n return {FRAME}.gross()"
    app = project.load(program(HEAD % 2, body))
    assert app.f() == 2
    del pd.DataFrame.gross
    assert (app.f(), len(app.RUNS)) == (2, 1)


@pytest.mark.parametrize(
    ("body", "options"), [("return x", ""), (f"return {FRAME}", "untracked=['DataFrame.shop']")]
)
def test_an_attachment_that_cannot_matter_is_not_in_the_key(
    project: Project, body: str, options: str
) -> None:
    sources = [program(HEAD % 2 + extra, body, options) for extra in ("", ACCESSOR)]
    assert len({project.load(source).f.key_for() for source in sources}) == 1
