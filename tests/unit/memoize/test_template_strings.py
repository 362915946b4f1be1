"""A file that a t-string names is an input, as if an f-string had named it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.projects import Project

PROGRAM = """
    import duckdb
    from pathlib import Path
    from string.templatelib import Template
    from caches import RUNS, cache

    def render(template):
        return "".join(part if type(part) is str else show(part) for part in template)

    def show(field):
        if type(field.value) is Template:
            return render(field.value)
        return format(field.value, field.format_spec)

    def quote(template):
        return "".join(part if type(part) is str else repr(part.value) for part in template)

    QUERY = $constant

    @cache.cached
    def total(x):
        RUNS.append(0)
        return duckdb.connect().sql($query).fetchall()[0][0]

    def main():
        return total($argument)
"""


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("constant", "query", "argument"),
    [
        ("0", "render(x)", """t"select sum(a) from 'day07.csv' where a > {0}" """),
        ("0", "render(x)", """t"select sum(a) from 'day{7:02d}.csv'" """),
        ("0", "render(x)", """t"select sum(a) from '{Path('day07')}.csv'" """),
        ("0", "render(x)", """t"select sum(a) from 'day{t'0{7}'}.csv'" """),
        ("0", "render(x[0])", """[t"select sum(a) from 'day07.csv'"]"""),
        ("0", "quote(x)", """t"select sum(a) from {'day07.csv'}" """),
        ("""t"select sum(a) from 'day07.csv' where a > {0}" """, "render(QUERY)", "0"),
        ("0", """render(t"select sum(a) from 'day07.csv' where a > {x}")""", "0"),
        ("0", """render(t"select sum(a) from 'day{x:02d}.csv'")""", "7"),
        ("0", """render(t"select sum(a) from 'day{x}.csv'")""", "'07'"),
        ("0", """render(t"select sum(a) from 'day{'07' if x else x}.csv'")""", "1"),
        ("0", """render(t"select sum(a) from 'day{x}.csv'""" + "{' '}" * 40 + '")', "'07'"),
    ],
)
def test_an_edit_of_a_file_in_a_template_string_is_noticed(
    project: Project,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    constant: str,
    query: str,
    argument: str,
) -> None:
    monkeypatch.chdir(tmp_path)

    outcomes = []
    for number in (1, 22, 22):
        Path("day07.csv").write_text(f"a\n{number}\n")
        app = project.load(PROGRAM, constant=constant, query=query, argument=argument)
        outcomes.append((app.main(), len(app.RUNS)))
    assert outcomes == [(1, 1), (22, 1), (22, 0)]


def test_a_field_may_have_a_format_that_only_its_consumer_knows(project: Project) -> None:
    program = """
        from caches import RUNS, cache

        @cache.cached
        def format_of(template):
            RUNS.append(0)
            return template.interpolations[0].format_spec
    """
    app = project.load(program)
    query = t"select * from {'orders':identifier}"

    assert [app.format_of(query), app.format_of(query)] == ["identifier", "identifier"]
    assert app.RUNS == [0]
