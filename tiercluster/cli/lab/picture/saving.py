"""The option --picture, and the file that it names."""

from __future__ import annotations

import os
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

import click

from tiercluster.cli.exit_codes import print_note
from tiercluster.cli.options import Location

from .scene import Scene

NEEDS_EXTRA = "a picture requires matplotlib: pip install 'tiercluster[picture]'"


def _checked(_ctx: click.Context, _param: click.Parameter, path: Path | None) -> Path | None:
    """Reject a picture that cannot be made now, rather than after an hour of load."""
    if path is not None and find_spec("matplotlib") is None:
        raise click.UsageError(NEEDS_EXTRA)
    if path is not None and not (path.parent.is_dir() and os.access(path.parent, os.W_OK)):
        raise click.BadParameter(f"cannot write to {path.parent}.")
    return path


picture_flag = click.option(
    "--picture",
    type=Location(dir_okay=False, writable=True),
    callback=_checked,
    metavar="FILE",
    help="Save an SVG chart of client results and tier states. Requires the `picture` extra.",
)


def save(path: Path, scenes: Sequence[Scene]) -> bool:
    """Write the picture and print its path, or the error."""
    # Jupyter names its own backend to the commands that it runs, and matplotlib cannot be imported
    # where that is not installed. Writing a file needs none.
    os.environ.pop("MPLBACKEND", None)
    try:
        from .drawing import draw  # noqa: PLC0415 - matplotlib is optional, and slow to import
    except ImportError as error:
        print_note(f"{NEEDS_EXTRA} ({error})")
        return False
    try:
        path.write_text(draw(scenes), encoding="utf-8")
    except OSError as error:
        print_note(f"the picture could not be written: {error}")
        return False
    print_note(f"saved the picture as {path}")
    return True
