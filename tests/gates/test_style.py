import pytest

from tests.gates.style import findings, main


@pytest.mark.parametrize(
    "source",
    [
        "a, b = x, y",
        "self.a, self.b = a, b",
        "for row in rows if is_ready else (): pass",
        "[row for row in (rows if is_ready else ())]",
        "[one for one in rows]",
        "lambda it: it",
        'def f(a):\n    """``a``: a thing."""',
        'class C:\n    """``a`` and ``b``: things."""',
    ],
)
def test_a_violation_is_found(source):
    assert [line for line, _ in findings(source)] == [1]


@pytest.mark.parametrize(
    "source",
    [
        "a, b = b, a",
        "taken, self.queue = self.queue, []",
        "a, b = pair",
        "first, *rest = *items, None",
        'def f(a):\n    """Return ``a``: the argument."""',
    ],
)
def test_swaps_and_unpacking_are_allowed(source):
    assert not list(findings(source))


SEVEN = "f(1, 2, 3, 4, 5, 6, 7)"


@pytest.mark.parametrize(
    ("source", "line"),
    [
        (SEVEN, 1),
        ("f(1, 2, 3, 4, 5, 6, *rest)", 1),
        (f"g(key=lambda: {SEVEN})", 1),
        (f"# This is a hot path.\n{SEVEN}", 2),
        (f"# Hot path: every get.\n\n{SEVEN}", 3),
        (f"# Hot path: every get.\n{SEVEN}\n{SEVEN}", 3),
        (f"# Hot path: every get.\ndef get():\n    {SEVEN}", 3),
        (f"# Hot path: every get.\nfor key in keys:\n    {SEVEN}", 3),
    ],
)
def test_a_call_with_seven_positional_arguments_is_refused(source, line):
    advice = "pass at most 6 arguments by position, and the others by keyword"
    assert list(findings(source)) == [(line, advice)]


@pytest.mark.parametrize(
    "source",
    [
        "f(1, 2, 3, 4, 5, 6, seventh=7)",
        f"# Hot path: every get.\n{SEVEN}",
        f"def get():\n    # Hot path: every get,\n    # and every set.\n    return {SEVEN}",
        f"# Hot path: every get.\nrows.append(\n    {SEVEN}\n)",
        f"# Hot path: every get.\nif {SEVEN}:\n    pass",
    ],
)
def test_keywords_and_marked_hot_paths_are_allowed(source):
    assert not list(findings(source))


def test_a_violation_is_printed_and_fails_the_check(tmp_path, capsys):
    assert main([tmp_path]) == 0
    (tmp_path / "a.py").write_text("a, b = 1, 2")
    assert main([tmp_path]) == 1
    assert capsys.readouterr().out == f"{tmp_path / 'a.py'}:1: write one assignment a line\n"
