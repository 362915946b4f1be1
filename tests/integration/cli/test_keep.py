"""`tiercluster outdated` and `keep`, as real processes in a user's project."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.pages import BLOCK
from tests.harness.projects import fill
from tests.harness.served_cluster import ServedCluster

from .shop import STEPS, Shop


@pytest.fixture
def shop(tmp_path: Path) -> Shop:
    return Shop(tmp_path)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("file", "job", "target"),
    [
        ("steps.py", "steps.py", "steps"),
        ("steps.py", "steps.py", "steps.py"),
        ("steps.py", "-m steps", "steps"),
        ("app/steps.py", "-m app.steps", "app"),
        ("app/steps.py", "-m app.steps", "app/"),
        ("app/steps.py", "-m app.steps", "app/steps.py"),
        ("app/__main__.py", "-m app", "app/__main__.py"),
    ],
)
def test_one_pasted_command_keeps_a_whole_commit(
    shop: Shop, file: str, job: str, target: str
) -> None:
    shop.write(file, "old")
    assert shop.computed(*job.split()) == ["clean", "lengths"]

    shop.write(file, "new")
    preview = shop.cli("outdated", target)
    assert preview.returncode == 1, preview.stderr
    assert not re.search("(?m)^computing", preview.stdout + preview.stderr)
    assert "That sets aside 2 results" in preview.stdout

    shop.paste(preview.stdout)
    assert shop.computed(*job.split()) == []


@pytest.mark.slow
def test_a_change_is_shown_kept_and_undone_on_a_cluster(shop: Shop, served: ServedCluster) -> None:
    shop.env["TIERCLUSTER_CLUSTER"] = served.address
    shop.write("steps.py", "old", options="namespace='shop'")
    shop.computed("-m", "steps")
    assert shop.cli("outdated", "steps").returncode == 0

    shop.write("steps.py", "new", options="namespace='shop'")
    assert shop.cli("outdated", "steps", "--min-cost", "1h").returncode == 0
    document = json.loads(shop.cli("outdated", "steps", "--json").stdout)
    assert [(each["function"], each["results"]) for each in document["outdated"]] == [
        ("steps.Cleaner.clean", 1),
        ("steps.lengths", 2),
    ]
    assert list(document["outdated"][1]["diffs"]) == ["lengths in steps.py"]

    confirmation = shop.paste(document["keep_command"])
    shop.paste(document["keep_command"])  # which does no harm
    assert shop.cli("outdated", "steps").returncode == 0
    assert "kept across the change steps.lengths:" in shop.cli("functions").stdout

    shop.paste(confirmation)
    assert shop.computed("-m", "steps") == ["clean", "lengths"]


@pytest.mark.slow
def test_a_function_that_was_renamed_is_kept_outside_git_too(shop: Shop) -> None:
    shop.write("steps.py", "old")
    shop.computed("-m", "steps")
    shop.edit("steps.py", "lengths", "sizes")
    preview = shop.cli("outdated", "steps").stdout
    assert "was: steps.lengths" in preview
    shop.paste(preview)
    assert shop.computed("-m", "steps") == []


@pytest.mark.slow
def test_a_command_is_refused_after_a_further_edit(shop: Shop) -> None:
    shop.write("steps.py", "old")
    shop.computed("-m", "steps")
    shop.write("steps.py", "new")
    command = json.loads(shop.cli("outdated", "steps", "--json").stdout)["keep_command"]

    shop.write("steps.py", "newer")
    done = shop.cli(*shlex.split(command)[1:])
    assert (done.returncode, "run `tiercluster outdated` again" in done.stderr) == (4, True)
    assert shop.computed("-m", "steps") == ["clean", "lengths"]


@pytest.mark.slow
def test_a_script_without_a_guard_is_judged_up_to_its_first_miss(shop: Shop) -> None:
    shop.write("steps.py", "old", ending="main()")
    shop.computed("steps.py")
    shop.write("steps.py", "new", ending="main()")

    preview = shop.cli("outdated", "steps")
    assert "Cannot judge steps.py: importing it calls a cached function" in preview.stdout
    assert not re.search("(?m)^computing", preview.stdout + preview.stderr)
    shop.paste(preview.stdout)
    assert shop.computed("steps.py") == []


@pytest.mark.slow
def test_code_without_a_file_is_kept_by_the_command_from_explain(shop: Shop) -> None:
    def cell(message: str, ending: str) -> list[str]:
        return ["-c", fill(STEPS, message=message, options="directory='own'", ending=ending)]

    shop.computed(*cell("old", "main()"))
    command = shop.python(*cell("new", "print(lengths.explain(['tea']).keep_command)")).stdout
    assert '+    log.info("new")' in command
    assert "Kept." in shop.paste(command)
    assert shop.computed(*cell("new", "main()")) == ["clean"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        ("outdated missing", 4, "no module missing"),
        ("outdated broken", 2, "cannot import broken: ZeroDivisionError"),
        ("outdated study.ipynb", 2, "keep_command"),
        ("keep steps.lengths", 2, "does not name a change"),
        ("keep steps.lengths:0123456789", 4, "was not found"),
    ],
)
def test_a_mistake_is_named(shop: Shop, arguments: str, code: int, text: str) -> None:
    (shop.path / "broken.py").write_text("1 / 0")
    done = shop.cli(*arguments.split())
    assert (done.returncode, text in done.stderr) == (code, True), done.stderr


@pytest.mark.slow
def test_the_guide_prints_what_it_says(shop: Shop) -> None:
    def without_figures(text: str) -> str:
        return re.sub(r":?[0-9a-f]{10,12}|took .*\.|cache /.*", "", text).strip()

    blocks = [block for _, block in BLOCK.findall((ROOT / "docs/functions/keeping.md").read_text())]
    module, command, preview, confirmation, *_ = blocks
    job = ["-c", "import corpus; corpus.embed([str(n) for n in range(1200)])"]
    (shop.path / "corpus.py").write_text(module)
    shop.commit("Embed the corpus")
    shop.computed(*job)

    (shop.path / "corpus.py").write_text(module.replace("embedding", "encoding"))
    printed = shop.cli(*command.split()[1:]).stdout
    assert without_figures(printed) == without_figures(preview)
    assert without_figures(shop.paste(printed)) == without_figures(confirmation)


FAKE_SDK = """
    import os
    from types import SimpleNamespace as Object

    def OpenAI():
        def create(messages, **settings):
            print("computing answer", os.environ["OPENAI_API_KEY"])
            response = {"choices": [{"message": {"content": messages[0]["content"]}}]}
            return Object(model_dump=lambda mode: response)

        return Object(chat=Object(completions=Object(create=create)))
"""


@pytest.mark.slow
def test_the_recipe_for_paid_requests_survives_edits_and_keys(shop: Shop) -> None:
    page = (ROOT / "docs/integrations/language-models.md").read_text()
    (recipe,) = [block for _, block in BLOCK.findall(page) if "key=key_of" in block]
    (shop.path / "openai.py").write_text(fill(FAKE_SDK))
    (shop.path / "job.py").write_text(recipe)
    shop.env["OPENAI_API_KEY"] = "sk-" + "a1b2" * 10
    assert shop.computed("job.py") == ["answer", "answer"]

    edited = recipe.replace("complete(", "ask(").replace(
        "    messages =", "    print()\n    messages ="
    )
    (shop.path / "moved.py").write_text(edited)
    shop.env["OPENAI_API_KEY"] = "sk-" + "c3d4" * 10
    assert shop.computed("moved.py") == []

    shop.edit("moved.py", "Name a city", "Name a town")
    assert shop.computed("moved.py") == ["answer", "answer"]
