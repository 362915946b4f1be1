"""`tiercluster config`: checks a node's configuration file, and prints the effective settings."""

from __future__ import annotations

import os
from pathlib import Path

import click

from tiercluster.cli.exit_codes import print_note
from tiercluster.cli.groups import CommandGroup
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import Location, json_flag
from tiercluster.cli.rendering import print_json, print_table
from tiercluster.common.credentials import credentials_in

from .config import exposed_addresses, load_or_stop, with_disk_size
from .setting_values import read_path


@click.group(cls=CommandGroup)
def config() -> None:
    """Check a configuration file.

    \b
    Example:
      tiercluster config check /etc/tiercluster.toml
    """


@config.command()
@click.argument("file", type=Location())
@json_flag
@click.pass_context
def check(ctx: click.Context, file: Path, as_json: bool) -> None:
    """Validate FILE and the environment, and print each effective setting with its origin.

    Settings that are meant only for testing are printed only if they are set. Exits with code 2 if
    a name is unknown or a value is invalid.

    \b
    Example:
      tiercluster config check node.toml
      TIERCLUSTER_HOT_SIZE=1GiB tiercluster config check node.toml --json
    """
    credentials = invocation_of(ctx).credentials
    env_value = credentials_in(os.environ)
    env_credentials = read_path(env_value) if env_value else None
    # Credentials that differ from those in the environment must have come from the flag.
    flags = {"credentials": credentials} if credentials != env_credentials else {}
    effective = load_or_stop(file, flags)
    rows = with_disk_size(effective).rows()
    if as_json:
        print_json({name: {"value": value, "origin": origin} for name, value, origin in rows})
    else:
        cells = [(row.name, _format_cell(row.value), row.origin) for row in rows]
        print_table(("setting", "value", "origin"), cells)

    for address in exposed_addresses(effective.settings):
        print_note(
            f"note: {address} is open to the network, so `tiercluster start` will "
            "require --credentials"
        )


def _format_cell(value: object) -> str:
    """Format a setting's value for the table of `config check`."""
    if isinstance(value, list):
        return ", ".join(value)
    if isinstance(value, bool):
        return str(value).lower()
    return "-" if value in ("", None) else str(value)
