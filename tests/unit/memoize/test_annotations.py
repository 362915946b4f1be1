"""Annotations are evaluated on demand, may name what is undefined, and count if they are read."""

from __future__ import annotations

import inspect
from annotationlib import Format

import pytest

from tests.harness.projects import Project

TOOL_KIT = {
    "kit.py": """
        import typing

        def schema(tool): return repr(tool.__annotations__)
        def hints(tool): return typing.get_type_hints(tool)

        class Agent:
            def hints(self, tool): return hints(tool)
    """,
    "kit.dist-info/RECORD": "kit.py,,",
}


@pytest.mark.parametrize("hint", ["Node", "Decimal", "Prices", "T"])
def test_an_annotation_may_name_what_is_undefined(project: Project, hint: str) -> None:
    program = """
        from typing import TYPE_CHECKING
        from caches import RUNS, cache

        if TYPE_CHECKING:
            from decimal import Decimal

        type Prices = list[Decimal]

        class Node[T: Decimal]:
            child: $hint

            @cache.cached
            def depth(self, below: $hint = None) -> $hint:
                RUNS.append("run")
                return 1
    """
    app = project.load(program, hint=hint)

    assert [app.Node().depth(), app.Node().depth()] == [1, 1]
    assert app.RUNS == ["run"]
    signature = inspect.signature(app.Node().depth, annotation_format=Format.FORWARDREF)
    assert list(signature.parameters) == ["below"]


def test_caching_a_function_does_not_evaluate_its_annotations(project: Project) -> None:
    program = """
        from caches import RUNS, cache

        @cache.cached
        def double(number: RUNS.append("evaluated")):
            return 2 * number
    """
    app = project.load(program)

    assert (app.double(1), app.double(number=1), app.RUNS) == (2, 2, [])


@pytest.mark.parametrize("name", ["total", "_total"])
def test_a_pydantic_model_that_refers_to_itself_may_cache_a_method(
    project: Project, name: str
) -> None:
    program = """
        from pydantic import BaseModel
        from caches import RUNS, cache

        class Tree(BaseModel):
            size: int
            child: Tree | None = None

            @cache.cached
            def $name(self):
                RUNS.append("run")
                return self.size + self.child.size
    """
    app = project.load(program, name=name)
    tree = app.Tree(size=1, child={"size": "2"})

    assert [getattr(tree, name)(), getattr(tree, name)()] == [3, 3]
    assert app.RUNS == ["run"]


@pytest.mark.parametrize(
    "expression",
    [
        "str(inspect.signature(convert))",
        "str(inspect.getfullargspec(convert))",
        "pydantic.validate_call(convert)('1')",
        "typing.get_type_hints(settings)",
        "annotationlib.get_annotations(partly, format=annotationlib.Format.FORWARDREF)['x']",
    ],
)
def test_an_annotation_that_is_read_indirectly_counts(project: Project, expression: str) -> None:
    program = """
        import annotationlib, inspect, typing
        import pydantic
        import settings
        from caches import RUNS, cache

        Number = $kind

        def convert(x: Number):
            return x

        def partly(x: Number, y: Undefined):
            pass

        @cache.cached
        def f():
            RUNS.append("run")
            return repr($expression)
    """
    others = {"settings.py": "x: $kind = 1"}
    results = []
    for kind, runs in ("int", ["run"]), ("float", ["run"]), ("int", []):
        app = project.load(program, others, kind=kind, expression=expression)
        results.append(app.f())
        assert runs == app.RUNS

    assert results[0] == results[2] != results[1]


def test_the_annotations_of_a_function_that_a_library_gets_count(project: Project) -> None:
    program = """
        import kit
        from caches import cache

        def get_weather(day: $kind):
            pass

        @cache.cached
        def f():
            return kit.schema(get_weather)
    """
    schemas = [project.load(program, TOOL_KIT, kind=kind).f() for kind in ("int", "str")]

    assert schemas == ["{'day': <class 'int'>}", "{'day': <class 'str'>}"]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("header", ["", "from __future__ import annotations"])
@pytest.mark.parametrize(
    "expression",
    [
        "typing.get_type_hints(by_constant, include_extras=True)",
        "pydantic.TypeAdapter(by_constant).json_schema()",
        "pydantic.TypeAdapter(Limited).json_schema()",
        "pydantic.TypeAdapter(by_alias).json_schema()",
        "pydantic.validate_call(by_validator)(100)",
        "kit.hints(by_constant)",
        "kit.hints(by_star)",
        "kit.hints(by_class)['x'].limit",
    ],
)
def test_what_an_annotation_names_counts_if_the_annotation_does(
    project: Project, header: str, expression: str
) -> None:
    program = """
        $header
        import dataclasses, typing
        from typing import Annotated, Literal
        import kit, pydantic
        from caches import RUNS, cache

        LIMIT = $limit
        type Size = Literal[$limit]

        def clip(x):
            return min(x, $limit)

        class Box:
            limit = $limit

        @dataclasses.dataclass
        class Limited:
            x: Annotated[int, pydantic.Field(gt=LIMIT)]

        def by_constant(x: Literal[LIMIT]): ...
        def by_star(*x: *tuple[Literal[LIMIT], ...]): ...
        def by_alias(x: Size): ...
        def by_class(x: Box): ...
        def by_validator(x: Annotated[int, pydantic.AfterValidator(clip)]):
            return x

        @cache.cached
        def f():
            RUNS.append("run")
            return repr($expression)
    """
    results = []
    for limit, runs in (1, ["run"]), (2, ["run"]), (1, []):
        app = project.load(program, TOOL_KIT, header=header, limit=limit, expression=expression)
        results.append(app.f())
        assert runs == app.RUNS

    assert results[0] == results[2] != results[1]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("header", ["", "from __future__ import annotations"])
@pytest.mark.parametrize("place", ["field", "local_field", "local_parameter"])
@pytest.mark.parametrize(
    "hint",
    [
        "list[Annotated[int, Field(le=LIMIT)]]",
        "list['Annotated[int, Field(le=LIMIT)]']",
        "'list[Annotated[int, Field(le=LIMIT)]]'",
        "list[Item]",
        "list['Item']",
        "'Item | None'",
        "Items",
        "PlainItems",
        "Tree",
        "aliases.Boxes",
    ],
)
def test_quotes_aliases_and_local_definitions_do_not_hide_what_an_annotation_names(
    project: Project, header: str, place: str, hint: str
) -> None:
    program = """
        $header
        import dataclasses, typing
        from typing import Annotated
        from pydantic import BaseModel, Field, TypeAdapter
        import aliases
        from caches import RUNS, cache

        LIMIT = $limit
        type Items = list["Item"]
        type Tree = list["Tree | Item"]
        PlainItems = list["Item"]

        @dataclasses.dataclass
        class Item:
            size: int = $limit

        @dataclasses.dataclass
        class Order:
            x: $hint

        @cache.cached
        def field():
            RUNS.append("run")
            return TypeAdapter(Order).json_schema()

        @cache.cached
        def local_field():
            class LocalOrder(BaseModel):
                x: $hint

            RUNS.append("run")
            return LocalOrder.model_json_schema()

        @cache.cached
        def local_parameter():
            def tool(x: $hint): ...

            RUNS.append("run")
            return TypeAdapter(tool).json_schema()
    """
    aliases = """
        import dataclasses

        type Boxes = list["Box"]

        @dataclasses.dataclass
        class Box:
            size: int = $limit
    """
    results = []
    for limit, runs in (1, ["run"]), (2, ["run"]), (1, []):
        app = project.load(program, {"aliases.py": aliases}, header=header, limit=limit, hint=hint)
        results.append(getattr(app, place)())
        assert runs == app.RUNS

    assert results[0] == results[2] != results[1]


@pytest.mark.parametrize("header", ["", "from __future__ import annotations"])
def test_the_other_strings_of_a_local_definition_do_not_count(
    project: Project, header: str
) -> None:
    program = """
        $header
        from typing import Literal
        from caches import RUNS, cache

        split = train = $number

        @cache.cached
        def f():
            def load(split: Literal["train"]):
                return split

            RUNS.append("run")
            return load("all")
    """
    for number, runs in (1, ["run"]), (2, []):
        app = project.load(program, header=header, number=number)
        assert (app.f(), app.RUNS) == ("all", runs)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("header", ["", "from __future__ import annotations"])
@pytest.mark.parametrize(
    "call",
    [
        "with_agent(kit.Agent())",
        "with_tool(tool)",
        "with_both(kit.Agent(), tool)",
        "for_items(['a'], kit.Agent())[0]",
    ],
)
def test_what_an_annotation_names_counts_if_an_argument_brings_the_tool_or_its_reader(
    project: Project, header: str, call: str
) -> None:
    program = """
        $header
        from typing import Literal
        import kit
        from caches import RUNS, cache

        LIMIT = $limit

        def tool(x: Literal[LIMIT]): ...

        def describe(hints):
            RUNS.append("run")
            return str(hints["x"])

        @cache.cached
        def with_agent(agent):
            return describe(agent.hints(tool))

        @cache.cached
        def with_tool(any_tool):
            return describe(kit.hints(any_tool))

        @cache.cached
        def with_both(agent, any_tool):
            return describe(agent.hints(any_tool))

        @cache.batched
        def for_items(items, agent):
            return [describe(agent.hints(tool)) for _ in items]

        def main():
            return $call
    """
    for limit, runs in (1, ["run"]), (2, ["run"]), (1, []):
        app = project.load(program, TOOL_KIT, header=header, limit=limit, call=call)
        assert [app.main(), app.main()] == [f"typing.Literal[{limit}]"] * 2
        assert runs == app.RUNS


def test_a_constant_in_an_annotation_may_change_while_the_program_runs(project: Project) -> None:
    program = """
        from __future__ import annotations
        from typing import Literal
        import kit
        from caches import cache

        def tool(x: Literal[LIMIT]): ...

        @cache.cached
        def f(agent):
            return str(agent.hints(tool)["x"])
    """
    app = project.load(program, TOOL_KIT)

    for limit in 1, 2:
        app.LIMIT = limit
        assert app.f(app.kit.Agent()) == f"typing.Literal[{limit}]"


def test_other_words_in_a_quoted_annotation_do_not_count(project: Project) -> None:
    program = """
        from __future__ import annotations
        import dataclasses
        from typing import Annotated
        import pydantic
        from caches import RUNS, cache

        gt = price = $number

        @dataclasses.dataclass
        class Item:
            x: Annotated[int, pydantic.Field(gt=0, description="the price")]

        @cache.cached
        def f():
            RUNS.append("run")
            return Item(1).x
    """
    for number, runs in (1, ["run"]), (2, []):
        app = project.load(program, number=number)
        assert (app.f(), app.RUNS) == (1, runs)


def test_an_annotation_may_be_free_text(project: Project) -> None:
    program = """
        import dataclasses
        from caches import RUNS, cache

        @dataclasses.dataclass
        class Item:
            price: "the price, in cents (never < 0"

        @cache.cached
        def f():
            RUNS.append("run")
            return Item(1).price
    """
    for runs in ["run"], []:
        app = project.load(program)
        assert (app.f(), app.RUNS) == (1, runs)
