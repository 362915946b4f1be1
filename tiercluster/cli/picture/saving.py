"""The option --picture, and the file that it names."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

import click

from tiercluster.cli.exit_codes import tell
from tiercluster.cli.parameters import Location

from .drawing import draw
from .scene import Scene


def _checked(_ctx: click.Context, _param: click.Parameter, path: Path | None) -> Path | None:
    """Reject an unwritable path now, rather than after an hour of load."""
    if path is not None and not (path.parent.is_dir() and os.access(path.parent, os.W_OK)):
        raise click.BadParameter(f"no file can be written in {path.parent}.")
    return path


picture_flag = click.option(
    "--picture",
    type=Location(dir_okay=False, writable=True),
    callback=_checked,
    metavar="FILE",
    help="Draw what clients saw, and the states of the tiers, as an SVG file.",
)


def save(path: Path, scenes: Sequence[Scene]) -> bool:
    """Write the picture and print its path, or the error."""
    try:
        path.write_text(draw(scenes), encoding="utf-8")
    except OSError as error:
        tell(f"the picture could not be written: {error}")
        return False
    tell(f"the picture is in {path}")
    return True
