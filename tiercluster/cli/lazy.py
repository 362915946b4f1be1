"""A command group that imports a command only when it runs."""

from __future__ import annotations

import difflib
import importlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import click


class LazyCommand(NamedTuple):
    """A command's location, as ``module:attribute``, and its line in the group's help. The line is
    kept here so that ``--help`` imports no commands."""

    path: str
    short_help: str


class LazyGroup(click.Group):
    """``places`` has the commands by name, in the order of the help. ``elsewhere`` maps the names
    that other programs use to ours, for suggestions."""

    def __init__(
        self,
        *args: Any,
        places: Mapping[str, LazyCommand],
        elsewhere: Mapping[str, str],
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self.places = places
        self.elsewhere = elsewhere

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.places)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        place = self.places.get(cmd_name)
        return load(place) if place else None

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0]
        if not name.startswith("-") and self.get_command(ctx, name) is None:
            ctx.fail(f"No such command {name!r}." + self._suggestion(name))
        return super().resolve_command(ctx, args)

    def _suggestion(self, name: str) -> str:
        close = [self.elsewhere[name]] if name in self.elsewhere else []
        close = close or difflib.get_close_matches(name, self.places, n=1)
        return f" Did you mean {close[0]!r}?" if close else ""

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, place.short_help) for name, place in self.places.items()])


def load(place: LazyCommand) -> click.Command:
    """Import the command; TypeError if the path leads to anything else."""
    module, _, attribute = place.path.partition(":")
    command = getattr(importlib.import_module(module), attribute)
    if not isinstance(command, click.Command):
        raise TypeError(f"{place.path} is not a command")
    return command
