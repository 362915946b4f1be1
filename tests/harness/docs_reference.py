"""Prints docs/reference/cluster/cli.md from the commands' own help, when run as a module."""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterator

import click

from tiercluster.cli.main import COMMANDS, cli

WIDTH = 100

_HEAD = """# Command line

<!-- Generated: python -m tests.harness.docs_reference > docs/reference/cluster/cli.md -->
<!-- page tested by: tests/integration/docs/test_help_examples.py::test_the_examples_of_the_help_work -->

This page has the same text as `tiercluster COMMAND --help`.

## Conventions

Commands write data to stdout, and messages and errors to stderr. With `--json`, a command prints a
single JSON document, or one object per line if it streams.

A tier is written `NODE/TIER`, such as `n2/cold`. `NODE/*` means all tiers of a node.

### Common options

Where a command lists one of these without a description, it means:

{common}

### Connection options

Commands that connect to a cluster accept these options. They may also come before the name of the
command. For commands that list `--local`, see
[Limit the size of the local cache](../../functions/local-cache.md#use-the-command-line).

{connection}

### Exit codes

| Code | Meaning |
| --- | --- |
| 0 | Success, including when there was nothing to do, such as draining a drained tier |
| 1 | The command failed or did not have its intended effect, or `get` found nothing |
| 2 | Invalid usage or settings |
| 3 | No node is reachable, or there is no quorum |
| 4 | The key, node or tier was not found |
| 5 | `--wait` timed out; the current state is reported |
| 6 | The command was refused as unsafe |
| 7 | `outdated` has found no results, or cannot judge some |

`check` is the exception. It uses the Nagios codes: 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN.

## Commands

| Command | Purpose |
| --- | --- |"""  # noqa: E501
_CONNECTION = ("cluster", "credentials", "proxy")
_EXAMPLE = re.compile(r"^Examples?:\n", re.MULTILINE)
_CODE = re.compile(
    r"""`[^`]*`                  # marked already
    | (?<![\w-])--[a-z][\w-]*    # an option
    | TIERCLUSTER_[A-Z_*]+
    | \w+://\S*\w
    | [\w/.:]*[*<>][\w/*<>=.]*(?<!\.)  # what Markdown would misread: NODE/*, 1<=x<=9
    """,
    re.VERBOSE,
)


def commands() -> Iterator[tuple[str, click.Command, click.Context]]:
    """Yield the full name, object and context of every command, each group before its members."""
    root = click.Context(cli, info_name="tiercluster", **cli.context_settings)
    for name in COMMANDS:
        command = cli.get_command(root, name)
        if command is not None:
            yield from _with_inner(name, command, root)


def _with_inner(
    name: str, command: click.Command, parent: click.Context
) -> Iterator[tuple[str, click.Command, click.Context]]:
    context = click.Context(
        command,
        info_name=command.name,
        parent=parent,
        terminal_width=WIDTH,
        max_content_width=WIDTH,
    )
    yield name, command, context
    if isinstance(command, click.Group):
        for inner in command.list_commands(context):
            found = command.get_command(context, inner)
            if found is not None:
                yield from _with_inner(f"{name} {inner}", found, context)


def markdown() -> str:
    """Return the text of docs/reference/cluster/cli.md."""
    every = list(commands())
    get = next(context for name, _, context in every if name == "get")
    connection = _options([param for param in get.command.params if param.name in _CONNECTION], get)
    common = _options([param for param in get.command.params if param.name not in _CONNECTION], get)
    lines = [_HEAD.format(common="\n".join(common), connection="\n".join(connection))]
    for name, lazy in COMMANDS.items():
        lines.append(f"| [`{name}`](#tiercluster-{name}) | {_marked(lazy.short_help)} |")
    paragraphs = (paragraph for entry in every for paragraph in _section(*entry, common))
    return "\n\n".join(["\n".join(lines), *paragraphs]) + "\n"


def _section(
    name: str, command: click.Command, context: click.Context, common: list[str]
) -> Iterator[str]:
    description, example = _EXAMPLE.split(inspect.cleandoc(command.help or ""))
    yield f"{'###' if ' ' in name else '##'} tiercluster {name}"
    yield f"`{context.command_path} {' '.join(command.collect_usage_pieces(context))}`"
    yield from filter(None, map(_paragraph, description.split("\n\n")))
    connects = {param.name for param in command.params}.issuperset(_CONNECTION)
    own = [param for param in command.params if not (connects and param.name in _CONNECTION)]
    options = _options(own, context)
    lines = [line for line in options if line not in common]
    named = [line.removeprefix("- ").partition(":")[0] for line in options if line in common]
    if connects:
        named.append("[connection options](#connection-options)")
    if named:
        lines.append(f"- {', '.join(named)}")
    if lines:
        yield "\n".join(lines)
    yield f"```sh\n{textwrap.dedent(example).strip()}\n```"


def _paragraph(text: str) -> str:
    """Convert a paragraph of help text to Markdown.

    A leading backspace is click's mark for preformatted text, which becomes a code block.
    """
    if not text.startswith("\b"):
        return _marked(text.strip())
    lines = textwrap.dedent(text.removeprefix("\b")).strip("\n")
    return lines and f"```text\n{lines}\n```"


def _options(params: list[click.Parameter], context: click.Context) -> list[str]:
    options = (param for param in params if isinstance(param, click.Option))
    records = filter(None, (param.get_help_record(context) for param in options))
    return [f"- `{names}`: {_marked(' '.join(text.split()))}" for names, text in records]


def _marked(text: str) -> str:
    """Convert help text to Markdown, with options as code."""
    return _CODE.sub(lambda found: f"`{found[0].strip('`')}`", text)


if __name__ == "__main__":
    click.echo(markdown(), nl=False)
