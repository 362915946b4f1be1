"""The class of commands that have subcommands, such as `tiercluster tier`."""

from __future__ import annotations

import sys

import click


class CommandGroup(click.Group):
    """A group whose help wraps a long summary of a subcommand, where click would cut it off."""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        rows = [
            (name, command.get_short_help_str(limit=sys.maxsize))
            for name, command in sorted(self.commands.items())
            if not command.hidden
        ]
        with formatter.section("Commands"):
            formatter.write_dl(rows)
