"""`tiercluster locate`: where a key lives now, and why."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any, cast

import click

from tiercluster.cli.clients import open_client
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import deadline_flag, json_flag, namespace_flag, reach_cluster
from tiercluster.cli.rendering import print_json, print_table, styled
from tiercluster.client.cluster import fetch_slot_status
from tiercluster.client.setup import BaseClient, api_of, runner_of
from tiercluster.cluster.protocol.node_status import SlotStatus
from tiercluster.common.clock import monotonic
from tiercluster.common.units import short_size
from tiercluster.node.store.slot_states import BackfillState, IndexState, ValidationState
from tiercluster.operations.key_slots import slot_of
from tiercluster.procedures.api import Description
from tiercluster.tiermap import TIERS

SLOT_STATUS_TIMEOUT_S = 1.0  # for each node, so that a dead one does not hold up the command

# What the states of a slot mean to an operator. The three normal states are left out.
STATE_DESCRIPTIONS: dict[str, str] = {
    BackfillState.DUE: "lacks entries, and will copy them from another node",
    BackfillState.POSTPONED: "lacks entries, and has no room for them",
    BackfillState.PARTLY_POSTPONED: "lacks entries, and has room for only some of them",
    IndexState.UNLOADED: "still reading its disk",
    IndexState.WANTED: "still reading its disk, and requests are waiting",
    IndexState.CHANGED: "still reading its disk, and changes are waiting",
    IndexState.WANTED_AND_CHANGED: "still reading its disk, and requests and changes are waiting",
    ValidationState.UNCHECKED: (
        "hides older entries until the owner confirms that they are up to date"
    ),
    ValidationState.SUSPENDED: "hides older entries until it learns which have changed",
    ValidationState.RESTORING: "restoring older entries that have not changed",
    ValidationState.RESTORING_AFTER_BACKFILL: "restoring the last entries that have not changed",
}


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
    do not exist. An existing key is read, and its size shown. Keys are grouped into slots, and the
    owner and each replica say whether their copy of the key's slot is complete and up to date.
    --json prints only the placement and the states of the slot.

    \b
    Example:
      tiercluster locate user:42
      tiercluster locate user:42 --json | jq -r .owner
    """
    with open_client(invocation_of(ctx), namespace, timeout) as client:
        placement = client.explain(key)
        item = None if as_json else _look_up_value(cast("BaseClient[Any]", client), key)
        slot = slot_of(api_of(client).space.encode_key(key))
        slot_statuses = _fetch_slot_statuses(client, slot, placement)

    if as_json:
        slot_states = {
            node: asdict(status) if status else None for node, status in slot_statuses.items()
        }
        document = {
            "key": key,
            "owner": placement.owner or None,
            "preference": list(placement.preference),
            "tiers": {str(tier): placement.tiers.get(str(tier)) for tier in TIERS},
            "version": placement.version,
            "slot": slot,
            "slot_states": slot_states,
        }
        print_json(document)
        return

    click.echo(styled(_summarize_location(key, item, placement)).plain)
    if item is not None:
        parts = ", split into parts across the cluster's disks" if item.is_large else ""
        is_compressed = item.stored_bytes != item.size_bytes
        stored = f", compressed to {short_size(item.stored_bytes)}" if is_compressed else ""
        click.echo(f"size: {short_size(item.size_bytes)}{stored}{parts}")
    click.echo(
        f"nodes that can own the key, in order of preference: {', '.join(placement.preference)} "
        f"(map version {placement.version})"
    )

    # Show which tiers store the key, the state of its slot on each node, and what was skipped.
    click.echo()
    tier_rows = [(str(tier), placement.tiers.get(str(tier)) or "none") for tier in TIERS]
    print_table(("tier", "stored in"), tier_rows)
    if slot_statuses:
        click.echo()
        state_rows = [(node, _describe_states(status)) for node, status in slot_statuses.items()]
        print_table(("node", f"state of slot {slot}"), state_rows)

    if placement.hosts or placement.zones:
        click.echo()
        nodes = (placement.owner, *placement.copies)
        domain_rows = [
            (node, placement.hosts.get(node, "-"), placement.zones.get(node, "-")) for node in nodes
        ]
        print_table(("held by", "host", "zone"), domain_rows)

    if placement.skipped:
        click.echo()
        print_table(("skipped", "reason"), sorted(placement.skipped.items()))


def _look_up_value(client: BaseClient[Any], key: str) -> Description | None:
    """Look up the location and size of a value without decoding it; None if it is absent.

    `gets` could fail on a pickle or a class that only the application can decode.
    """
    run = runner_of(client)
    description: Description | None = run(api_of(client).describe(key))
    return description


def _fetch_slot_statuses(
    client: BaseClient[Any], slot: int, placement: Any
) -> dict[str, SlotStatus | None]:
    """Ask the owner and each replica for the states of a slot. A silent node maps to None."""
    if not placement.owner:
        return {}

    run = runner_of(client)
    statuses = {}
    for node in (placement.owner, *placement.copies):
        deadline = monotonic() + SLOT_STATUS_TIMEOUT_S
        statuses[node] = run(fetch_slot_status(node, slot, deadline))
    return statuses


def _describe_states(status: SlotStatus | None) -> str:
    """Say in words what a node has reported about a slot."""
    if status is None:
        return "unknown: the node did not answer"

    states = status.backfill, status.index, status.validation
    problems = [STATE_DESCRIPTIONS[state] for state in states if state in STATE_DESCRIPTIONS]
    if not problems:
        return "complete and up to date"
    return "; ".join(problems)


def _summarize_location(key: str, item: Description | None, placement: Any) -> str:
    """Say in one line where a key is stored, or where it would be if it existed."""
    copies = ", ".join(placement.copies) or "none"
    if item is None:
        owner = placement.owner or "no node"
        return f"{key} does not exist; {owner} would own it; replicas: {copies}"
    return f"{key} is in {item.node}/{item.tier}; replicas: {copies}"
