"""A docstring is part of the key if a library gets hold of its function or class."""

from __future__ import annotations

import pytest

from tests.harness.projects import Project

PROGRAM = """
    import click, dataclasses, enum, numpy, pydantic
    from pydantic import TypeAdapter
    from caches import RUNS, cache

    def tool():
        "$text of the tool"
        return 1

    TOOLS = [tool]

    class Shop:
        "$text of the shop"

        def search(self):
            "$text of the method"
            return 1

    class Size(enum.Enum):
        "$text of the sizes"
        SMALL = 1

    class Order(pydantic.BaseModel):
        "$text of the order"

    class Basket(pydantic.BaseModel):
        size: Size

    @dataclasses.dataclass
    class Item:
        "$text of the item"

    def help_of(tool):
        return click.command("name")(tool).help

    @cache.cached
    def f(x):
        RUNS.append(x)
        return str([$read])
"""


def load_both(project: Project, read: str, argument: str = "0") -> list[tuple[str, int]]:
    """Return the result and the number of runs, before and after an edit of the docstrings."""
    outcomes = []
    for text in ("old", "new"):
        app = project.load(PROGRAM, text=text, read=read)
        outcomes.append((app.f(vars(app).get(argument)), len(app.RUNS)))
    return outcomes


@pytest.mark.parametrize(
    "read",
    [
        "help_of(tool)",
        "[help_of(each) for each in TOOLS], tool()",
        "help_of(Shop().search)",
        "help_of(x)",
        "TypeAdapter(Order).json_schema()",
        "TypeAdapter(Basket).json_schema()",
        "help_of(Item)",
    ],
)
def test_an_edit_recomputes_if_a_library_may_read_it(project: Project, read: str) -> None:
    _, (result, _) = load_both(project, read, argument="tool")
    assert "new of the" in result


@pytest.mark.parametrize(
    "read",
    ["click.unstyle('a'), tool(), Shop().search(), Item()", "numpy.fromiter(iter(tool, 1), int)"],
)
def test_an_edit_keeps_the_result_if_none_can(project: Project, read: str) -> None:
    assert [runs for _, runs in load_both(project, read)] == [1, 0]
