"""`tiercluster locate`: where a key lives now, and why."""

from __future__ import annotations

from typing import Any, cast

import click

from tiercluster.calls.api import Description
from tiercluster.cli.clients import open_client
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import deadline_flag, json_flag, namespace_flag, reach_cluster
from tiercluster.cli.rendering import print_json, print_table
from tiercluster.client.setup import BaseClient, api_of, runner_of
from tiercluster.common.units import short_size
from tiercluster.tiermap import TIERS


@click.command()
@click.argument("key")
@namespace_flag
@deadline_flag
@reach_cluster
@json_flag
@click.pass_context
def locate(ctx: click.Context, key: str, namespace: str, timeout: float, as_json: bool) -> None:
    """Show whether KEY exists, where it is stored, and which nodes and tiers were skipped.

    The placement is computed from the hash ring and the tier map, so this also works for keys that
    do not exist. An existing key is read, and its size shown. --json prints only the placement.

    \b
    Example:
      tiercluster locate user:42
      tiercluster locate user:42 --json | jq -r .owner
    """
    with open_client(invocation_of(ctx), namespace, timeout) as client:
        placement = client.explain(key)
        item = None if as_json else _describe(cast("BaseClient[Any]", client), key)
    if as_json:
        print_json(_document(key, placement))
        return
    click.echo(_found(key, item, placement))
    if item is not None:
        parts = ", in parts on the disks of the cluster" if item.is_large else ""
        click.echo(f"size: {short_size(item.size_bytes)}{parts}")
    click.echo(f"preference: {', '.join(placement.preference)} (map version {placement.version})")
    click.echo()
    print_table(("tier", "stored in"), _rows(placement))
    if placement.hosts or placement.zones:
        click.echo()
        print_table(("held by", "host", "zone"), _domains(placement))
    if placement.skipped:
        click.echo()
        print_table(("skipped", "reason"), sorted(placement.skipped.items()))


def _describe(client: BaseClient[Any], key: str) -> Description | None:
    """Look up the location and size of a value without decoding it; None if it is absent.

    `gets` could fail on a pickle or a class that only the application can decode.
    """
    found: Description | None = runner_of(client)(api_of(client).describe(key))
    return found


def _found(key: str, item: Description | None, placement: Any) -> str:
    copies = ", ".join(placement.copies) or "none"
    if item is None:
        owner = placement.owner or "no node"
        return f"{key} does not exist; {owner} would own it; replicas: {copies}"
    return f"{key} is in {item.node}/{item.tier}; replicas: {copies}"


def _document(key: str, placement: Any) -> dict[str, Any]:
    return {
        "key": key,
        "owner": placement.owner or None,
        "preference": list(placement.preference),
        "tiers": {str(tier): placement.tiers.get(str(tier)) for tier in TIERS},
        "version": placement.version,
    }


def _rows(placement: Any) -> list[tuple[str, str]]:
    return [(str(tier), placement.tiers.get(str(tier)) or "none") for tier in TIERS]


def _domains(placement: Any) -> list[tuple[str, str, str]]:
    nodes = (placement.owner, *placement.copies)
    return [(n, placement.hosts.get(n, "-"), placement.zones.get(n, "-")) for n in nodes]
