"""Decides whether the word after ``--local`` is its directory, or belongs to the command.

click would give any next word to an option whose value is optional:

    tiercluster --local status            `status` is the command
    tiercluster get --local greeting      `greeting` is the key
    tiercluster get --local ./cache key   `./cache` is the directory
"""

from __future__ import annotations

import glob
import os

import click

FLAG = "--local"
_PATH_STARTS = ("/", "./", "../", "~")


def with_local_last(ctx: click.Context, words: list[str]) -> list[str]:
    """Move ``--local`` behind all other options, so that click gives it no wrong value.

    If the word after the flag is its directory, both are joined as ``--local=DIR``.
    """
    at = position_of_local(words)
    if at is None:
        return words
    end = _end_of_options(words)
    flag = words[at]
    before = words[:at]
    after = words[at + 1 : end]
    rest = words[end:]
    if flag == FLAG and after and _is_directory(ctx, before, after[0], after[1:] + rest):
        flag += f"={after.pop(0)}"
    others = before + after
    has_command = not all(word.startswith("-") for word in others)
    return [*others, flag, *rest] if has_command else others + rest


def position_of_local(words: list[str]) -> int | None:
    """Return the index of ``--local`` in a command line; None if it is not among the options."""
    names = [word.partition("=")[0] for word in words[: _end_of_options(words)]]
    return names.index(FLAG) if FLAG in names else None


def _end_of_options(words: list[str]) -> int:
    return words.index("--") if "--" in words else len(words)


def _is_directory(ctx: click.Context, before: list[str], word: str, after: list[str]) -> bool:
    if word.startswith("-"):
        return False
    # An empty word, as from an unset variable, is refused later.
    if not word or glob.glob("tiercluster-[0-9]*", root_dir=os.path.expanduser(word)):
        return True
    if not _is_complete(ctx, before + after):
        return False
    if _takes_no_argument(before + after):
        return True
    return word.startswith(_PATH_STARTS) or not _is_complete(ctx, [*before, word, *after])


def _takes_no_argument(words: list[str]) -> bool:
    """Return whether the command is `status` or `clear --all`, which take no NAME with --local.

    A word after --local can then only be the cache's directory.
    """
    return words[0] == "status" or (words[0] == "clear" and "--all" in words)


def _is_complete(ctx: click.Context, words: list[str]) -> bool:
    """Return whether the words name a command with the right number of arguments."""
    command = ctx.command
    while True:
        inner = click.Context(command, resilient_parsing=True, help_option_names=["-h", "--help"])
        given, words, _ = command.make_parser(inner).parse_args(list(words))
        if not isinstance(command, click.Group):
            break
        if not words or (found := command.get_command(inner, words.pop(0))) is None:
            return False
        command = found
    needed = [arg for arg in command.params if isinstance(arg, click.Argument) and arg.required]
    return not words and all(isinstance(given.get(str(arg.name)), str | tuple) for arg in needed)
