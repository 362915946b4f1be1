"""In a git checkout, `outdated` compares with a commit, and `keep` accepts only what it shows."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from tests.harness.projects import fill

from .shop import Shop

APP = """
    import logging
    from pathlib import Path
    import tiercluster

    cache = tiercluster.connect()
    MODEL = "small"

    @cache.cached
    def ask(x, model=MODEL):
        logging.info("begin")
        print("computing ask")
        return x * 2, Path("prompt.txt").read_text()

    @cache.cached
    def report(xs):
        print("computing report")
        return [ask(x)[0] for x in xs]
"""
JOB = ("-c", "import app; app.report([1, 2, 3])")
EVERYTHING = ["report", "ask", "ask", "ask"]


@pytest.fixture
def shop(tmp_path: Path) -> Shop:
    """A project whose first commit has been run."""
    shop = Shop(tmp_path)
    (shop.path / "app.py").write_text(fill(APP))
    (shop.path / "prompt.txt").write_text("Answer")
    shop.commit("Ask")
    assert shop.computed(*JOB) == EVERYTHING
    return shop


def outdated(shop: Shop, *options: str) -> tuple[int, str]:
    done = shop.cli("outdated", "app", *options)
    return done.returncode, done.stdout + done.stderr


def changed_lines(text: str) -> list[str]:
    return [" ".join(line.split()) for line in re.findall(r"(?m)^    ([-+].*)", text)]


def test_an_experiment_on_a_branch_is_never_the_old_code(shop: Shop) -> None:
    shop.git("switch", "--create", "experiment")
    shop.edit("app.py", "x * 2", "x * 300")
    shop.commit("Try another factor")
    shop.computed(*JOB)

    shop.git("switch", "main")
    shop.edit("app.py", "begin", "starting")
    shop.commit("Reword")
    code, preview = outdated(shop)
    assert (code, "(Ask)" in preview, "last-run" in preview) == (1, True, False)
    assert changed_lines(preview) == ['- logging.info("begin")', '+ logging.info("starting")']

    shop.paste(preview)
    assert shop.value("app.report([1, 2, 3]), app.ask(3)[0]") == "[2, 4, 6] 6"


@pytest.mark.slow
def test_code_that_was_run_before_its_commit_is_named_by_last_run(shop: Shop) -> None:
    shop.edit("app.py", "x * 2", "x * 3")
    shop.computed(*JOB)
    shop.edit("app.py", "begin", "starting")

    _, preview = outdated(shop)
    assert '- return x * 2, Path("prompt.txt").read_text()' in changed_lines(preview)
    (hint,) = re.findall(r"tiercluster (outdated .*)", preview)
    preview = shop.cli(*shlex.split(hint)).stdout
    assert len(changed_lines(preview)) == 2

    shop.paste(preview)
    assert shop.value("app.report([1, 2, 3])") == "[3, 6, 9]"


@pytest.mark.slow
def test_a_commit_is_the_base_whatever_else_it_changes_in_the_file(shop: Shop) -> None:
    shop.edit("app.py", "x * 2", "x * 3")
    shop.computed(*JOB)
    shop.edit("app.py", "cache = ", "def unrelated(): pass  # a comment\ncache   = ")
    shop.commit("Triple")
    shop.edit("app.py", "begin", "starting")
    assert "(Triple)" in outdated(shop)[1]


@pytest.mark.slow
def test_a_run_that_was_stopped_does_not_hide_the_earlier_commit(shop: Shop) -> None:
    shop.edit("app.py", "begin", "starting")
    shop.commit("Reword")
    shop.value("app.ask(1)")

    (hint,) = re.findall(r"tiercluster (outdated .*)", outdated(shop)[1])
    shop.paste(shop.cli(*shlex.split(hint)).stdout)
    assert shop.computed(*JOB) == []


@pytest.mark.slow
def test_a_change_that_was_paid_for_passes_and_its_revert_does_not(shop: Shop) -> None:
    shop.edit("app.py", "x * 2", "x * 3")
    shop.commit("Triple")
    assert outdated(shop)[0] == 1
    shop.value("app.report([7, 8])")
    assert outdated(shop)[0] == 0

    shop.git("revert", "--no-edit", "HEAD")
    code, preview = outdated(shop)
    assert (code, "That sets aside 2 results" in preview) == (1, True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "old", "new", "text"),
    [
        ("prompt.txt", "Answer", "Reply", "changed: file "),
        ("app.py", '"small"', '"large"', '+MODEL = "large"'),
        ("app.py", "cached\ndef ask", "cached(depends_on=['app.py'])\ndef ask", "changed: file "),
    ],
    ids=["a prompt", "a default", "depends_on"],
)
def test_the_gate_fails_until_a_change_is_paid_for(
    shop: Shop, file: str, old: str, new: str, text: str
) -> None:
    assert outdated(shop)[0] == 0
    shop.edit(file, old, new)
    shop.commit("Change an input")
    code, preview = outdated(shop)
    assert (code, text in preview) == (1, True), preview

    assert shop.computed("-c", "import app; app.report([1, 9])") == ["report", "ask", "ask"]
    assert outdated(shop)[0] == 0


@pytest.mark.slow
def test_the_gate_does_not_pass_what_it_has_not_examined(shop: Shop, tmp_path: Path) -> None:
    assert "Examined 4 results in the local cache" in outdated(shop)[1]
    code, text = outdated(shop, "--namespace=other")
    assert (code, "no results in the local cache" in text, "other" in text) == (7, True, True)

    ci = Shop(tmp_path, "ci")
    ci.git("clone", "--depth=1", shop.path.as_uri(), ".")
    assert outdated(ci)[0] == 0

    shop.edit("app.py", "begin", "starting")
    shop.commit("Reword")
    ci.git("fetch", "--depth=1")
    ci.git("reset", "--hard", "origin/main")
    code, text = outdated(ci)
    assert (code, "git fetch --unshallow" in text) == (7, True)
    code, text = outdated(ci, "--since=HEAD~")
    assert (code, "git fetch --unshallow" in text) == (4, True)

    ci.git("fetch", "--unshallow")
    assert outdated(ci)[0] == 1


@pytest.mark.slow
def test_a_function_that_is_left_out_takes_its_callers_with_it(shop: Shop) -> None:
    shop.edit("app.py", "x * 2", "x * 3")
    confirmation = shop.paste(re.sub(r" app\.ask:\w+", "", outdated(shop)[1]))
    assert "Not kept, because it calls app.ask" in confirmation
    assert shop.value("app.report([1, 2, 3])").endswith("[3, 6, 9]")


@pytest.mark.slow
def test_undoing_a_function_undoes_its_callers(shop: Shop) -> None:
    shop.edit("app.py", "x * 2", "x * 3")
    confirmation = shop.paste(outdated(shop)[1])
    assert shop.value("app.report([1, 2, 3])") == "[2, 4, 6]"

    assert "app.report" in shop.paste(re.sub(r" app\.report:\w+", "", confirmation))
    assert shop.value("app.report([1, 2, 3])").endswith("[3, 6, 9]")


@pytest.mark.slow
def test_an_undo_reaches_a_caller_with_worker_processes(shop: Shop) -> None:
    (shop.path / "pool.py").write_text(
        fill("""
        from concurrent.futures import ProcessPoolExecutor
        from app import ask, cache

        @cache.cached
        def table(xs):
            with ProcessPoolExecutor(1) as pool:
                return [answer for answer, _ in pool.map(ask, xs)]
        """)
    )
    shop.edit("app.py", "x * 2", "x * 3")
    confirmation = shop.paste(outdated(shop)[1])
    assert shop.value("pool.table([1])", "pool") == "[2]"
    shop.paste(confirmation)
    assert shop.value("pool.table([1])", "pool").endswith("[3]")


def move_and_rename(shop: Shop) -> str:
    """Make ``app.ask`` the function ``llm.answer``, and return the confirmation of `keep`."""
    head, tail = (shop.path / "app.py").read_text().split("@cache.cached\ndef report")
    (shop.path / "llm.py").write_text(head.replace("def ask", "def answer"))
    tail = tail.replace("ask(", "answer(")
    (shop.path / "app.py").write_text(
        f"from llm import answer, cache\n@cache.cached\ndef report{tail}"
    )
    shop.commit("Move")

    code, preview = outdated(shop)
    assert (code, "was: app.ask" in preview) == (1, True), preview
    return shop.paste(preview)


def test_a_moved_function_keeps_its_results_across_further_edits(shop: Shop) -> None:
    move_and_rename(shop)
    shop.edit("llm.py", "begin", "starting")
    shop.paste(outdated(shop)[1])
    assert shop.computed("-c", "import app; app.report([1, 2, 3]); app.report([2])") == ["report"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("action", "recomputed"),
    [
        ("-c 'import llm; llm.answer.invalidate(2)'", ["report", "ask"]),
        ("-c 'import llm; llm.answer.refresh(2)'", ["report"]),
        ("-c 'import llm; llm.answer.clear()'", EVERYTHING),
        ("-c 'import llm; llm.answer.prune()'", []),
        ("-m tiercluster functions --local --prune --older-than=0", []),
        ("-m tiercluster clear --local llm.answer", EVERYTHING),
    ],
    ids=["invalidate", "refresh", "clear", "prune", "the command prune", "the command clear"],
)
def test_the_results_from_before_a_move_belong_to_the_moved_function(
    shop: Shop, action: str, recomputed: list[str]
) -> None:
    move_and_rename(shop)
    shop.value("app.answer(9), app.answer(1)")
    shop.computed(*shlex.split(action))
    assert shop.computed(*JOB) == recomputed


@pytest.mark.slow
def test_a_move_is_listed_and_can_be_undone(shop: Shop) -> None:
    confirmation = move_and_rename(shop)
    (name,) = re.findall(r"llm\.answer:\w+", confirmation)
    assert name in shop.cli("functions", "--local").stdout
    assert name in shop.value("app.answer.explain(1)")

    shop.paste(confirmation)
    assert shop.computed(*JOB) == EVERYTHING


@pytest.mark.slow
def test_after_a_merge_each_side_is_a_base(shop: Shop) -> None:
    shop.git("switch", "--create", "side")
    shop.edit("app.py", "begin", "starting")
    shop.commit("Reword")
    shop.value("app.ask(7)")
    shop.git("switch", "main")
    shop.edit("app.py", "    return x * 2", "    logging.info('end')\n    return x * 2")
    shop.commit("Log the end")
    shop.value("app.ask(8)")
    shop.git("merge", "--no-edit", "side")

    for command in re.findall(r"tiercluster keep .*", outdated(shop)[1]):
        shop.paste(command)
    assert shop.computed("-c", "import app; app.ask(7); app.ask(8)") == []


@pytest.mark.slow
def test_the_cache_holds_no_source(shop: Shop, tmp_path: Path) -> None:
    shop.edit("app.py", "begin", "a rather secret remark")
    shop.paste(outdated(shop)[1])
    shop.computed(*JOB)
    stored = [path.read_bytes() for path in (tmp_path / "cache").rglob("*") if path.is_file()]
    assert any(b"app.py" in data for data in stored)
    assert not any(b"secret remark" in data or b"logging.info" in data for data in stored)


@pytest.mark.slow
def test_a_trial_call_with_a_new_prompt_does_not_open_the_gate(shop: Shop) -> None:
    shop.edit("prompt.txt", "Answer", "Reply")
    shop.commit("Reword the prompt")
    shop.value("app.ask(1)")
    code, text = outdated(shop, "--since=HEAD~")
    assert (code, "That sets aside 2 results" in text) == (1, True)


@pytest.mark.slow
def test_functions_with_different_bases_get_one_command(shop: Shop) -> None:
    shop.edit("app.py", "report(xs)", "report(xs: list)")
    shop.commit("Add a type hint")
    shop.edit("app.py", "begin", "starting")

    preview = outdated(shop)[1]
    assert (preview.count("Changes since"), preview.count("tiercluster keep")) == (2, 1)
    shop.paste(preview)
    assert shop.computed(*JOB) == []


@pytest.mark.slow
def test_calls_with_and_without_an_import_are_kept_once_they_have_hit(shop: Shop) -> None:
    (shop.path / "extra.py").write_text("N = 1")
    shop.edit(
        "app.py", "    return x * 2", "    if x == 2:\n        import extra\n    return x * 2"
    )
    job = ("-c", "import app; app.ask(1); app.ask(2)")
    shop.computed(*job)

    # The commit is not what has run, but a hit shows that it has the same code.
    shop.edit("app.py", "def ask(x,", "def ask(x: int,")
    shop.commit("Import more")
    assert shop.computed(*job) == []

    shop.edit("app.py", "begin", "starting")
    shop.paste(outdated(shop)[1])
    assert shop.computed(*job) == []
