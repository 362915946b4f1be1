"""Every block of code in the README and the user pages is run by a test.

Many of those tests are slow, so all blocks are also checked here: Python compiles, a shell script
has no syntax error, each `tiercluster` command parses, and TOML is a valid configuration.
"""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from tests import ROOT
from tests.harness.pages import WITH_EXAMPLES, Block, blocks_of
from tiercluster.cli.main import cli
from tiercluster.cli.run.config import load

BLOCKS = [block for page in WITH_EXAMPLES for block in blocks_of(page)]
COMMAND = re.compile(
    r"(?:^|[|;&(]|\b(?:do|then|if|until|while|sudo)\s|\s--\s)\s*(?:\w+=\S*\s+)*tiercluster\s(.*)"
    r"|docker compose run --rm \w+\s(.*)",
    re.MULTILINE,
)


def written_in(*languages: str) -> pytest.MarkDecorator:
    blocks = [block for block in BLOCKS if block.language in languages]
    return pytest.mark.parametrize("block", blocks, ids=str)


@pytest.mark.parametrize("page", WITH_EXAMPLES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_fence_is_seen_and_names_a_language_that_is_checked(page: Path) -> None:
    text = page.read_text()
    fences = re.findall(r"^[ >]*(?:```|~~~)", text, re.MULTILINE)
    assert len(fences) == 2 * (len(blocks_of(page)) - text.count("<!-- setup\n"))
    languages = {block.language for block in blocks_of(page)}
    assert languages <= {"python", "sh", "text", "toml", "yaml"}


@written_in("python", "sh", "yaml")
def test_a_test_runs_the_block(block: Block) -> None:
    if block.note == "tested by":
        assert reads(block.detail, block.page), "that test does not take its code from the page"
    else:
        assert block.is_run


def reads(test: str, page: Path) -> bool:
    """Whether the test exists, and its file opens the page or asks what is `left_to` its tests."""
    file, _, name = test.partition("::")
    source = (ROOT / file).read_text()
    return f"def {name}(" in source and (f'{page.name}"' in source or "left_to(" in source)


@written_in("text")
def test_text_is_no_command(block: Block) -> None:
    assert not re.search(r"^(\$ |tiercluster [a-z]+( -|$)|\./dev |python )", block.code, re.M)


@written_in("python")
def test_python_compiles(block: Block) -> None:
    compile(block.code, str(block), "exec")


@written_in("toml")
def test_toml_is_a_valid_configuration(block: Block, tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text(block.code)
    load(tmp_path / "node.toml", {})


def test_the_shell_blocks_have_no_syntax_error() -> None:
    script = "".join(block.code for block in BLOCKS if block.language == "sh")
    subprocess.run(["bash", "-n"], input=script, text=True, check=True)


@written_in("sh")
def test_every_command_parses(block: Block, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(click.Path, "convert", lambda _, path, *__: Path(path))  # need not exist
    for arguments in commands_in(block.code):
        parse(arguments)


@pytest.mark.parametrize(
    "script",
    [
        "tiercluster state",
        "tiercluster tier drain",
        "A=1 tiercluster status \\\n  --wiat | jq .",
        "for n in 1 2; do tiercluster status --timeout soon; done",
        "kubectl exec pod -- tiercluster node lsit",
        "docker compose run --rm shell status one two",
    ],
)
def test_a_wrong_command_is_noticed(script: str) -> None:
    [arguments] = commands_in(script)
    with pytest.raises(click.UsageError):
        parse(arguments)


def commands_in(script: str) -> Iterator[list[str]]:
    """The arguments of each call of `tiercluster`, up to a pipe, a redirection or a comment."""
    for found in COMMAND.finditer(script.replace("\\\n", " ")):
        line = (found[1] or found[2]).replace(" 2>", " >")
        words = shlex.shlex(line, posix=True, punctuation_chars=True)
        words.whitespace_split = True
        arguments: list[str] = []
        for word in words:
            if word and word[0] in words.punctuation_chars:
                break
            arguments.append(word)
        yield arguments


def parse(arguments: list[str]) -> None:
    """Raises as the program would before it runs the command."""
    command: click.Command = cli
    context = None
    while isinstance(command, click.Group):
        context = click.Context(command, parent=context)
        options, arguments, _ = command.make_parser(context).parse_args(arguments)
        if options.get("version") is True:  # the program prints its version, and needs no command
            return
        _, command, arguments = command.resolve_command(context, arguments)
    command.make_context(command.name, arguments, parent=context)
