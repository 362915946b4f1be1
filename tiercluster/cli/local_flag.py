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
    flag_index = position_of_local(words)
    if flag_index is None:
        return words

    options_end = _end_of_options(words)
    flag = words[flag_index]
    before = words[:flag_index]
    after = words[flag_index + 1 : options_end]
    literal_words = words[options_end:]  # "--" and everything that follows it

    if flag == FLAG and after:
        next_word, *later_words = after
        if _is_cache_directory(ctx, before, next_word, later_words + literal_words):
            flag = f"{FLAG}={next_word}"
            after = later_words

    other_words = before + after
    has_command = any(not word.startswith("-") for word in other_words)
    if not has_command:  # As in `tiercluster --local --help`, where the flag means nothing.
        return other_words + literal_words
    return [*other_words, flag, *literal_words]


def position_of_local(words: list[str]) -> int | None:
    """Return the index of ``--local`` in a command line; None if it is not among the options."""
    names = [word.partition("=")[0] for word in words[: _end_of_options(words)]]
    return names.index(FLAG) if FLAG in names else None


def _end_of_options(words: list[str]) -> int:
    return words.index("--") if "--" in words else len(words)


def _is_cache_directory(ctx: click.Context, before: list[str], word: str, after: list[str]) -> bool:
    """Return whether the ``word`` that follows --local is the directory of the cache.

    ``before`` and ``after`` are the rest of the command line.
    """
    if word.startswith("-"):
        return False
    if not word:  # Probably an unset shell variable, which is rejected later.
        return True

    contains_cache = bool(glob.glob("tiercluster-[0-9]*", root_dir=os.path.expanduser(word)))
    if contains_cache:
        return True

    other_words = before + after
    if not _is_complete_command(ctx, other_words):  # The command needs the word.
        return False
    if _takes_no_argument(other_words) or word.startswith(_PATH_STARTS):
        return True

    could_be_argument = _is_complete_command(ctx, [*before, word, *after])
    return not could_be_argument


def _takes_no_argument(words: list[str]) -> bool:
    """Return whether the command is `status` or `clear --all`, which take no NAME with --local.

    A word after --local can then only be the cache's directory.
    """
    return words[0] == "status" or (words[0] == "clear" and "--all" in words)


def _is_complete_command(ctx: click.Context, words: list[str]) -> bool:
    """Return whether the words name a command with the right number of arguments."""
    # Descend through command groups, such as `tier`, until an actual command is reached.
    command = ctx.command
    while True:
        trial_ctx = click.Context(
            command, resilient_parsing=True, help_option_names=["-h", "--help"]
        )
        values, words, _ = command.make_parser(trial_ctx).parse_args(list(words))
        if not isinstance(command, click.Group):
            break
        if not words:
            return False

        subcommand = command.get_command(trial_ctx, words.pop(0))
        if subcommand is None:
            return False
        command = subcommand

    required_arguments = [
        str(param.name)
        for param in command.params
        if isinstance(param, click.Argument) and param.required
    ]
    has_all_arguments = all(
        isinstance(values.get(name), str | tuple) for name in required_arguments
    )
    return has_all_arguments and not words
