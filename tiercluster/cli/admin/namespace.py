"""`tiercluster namespace limit`: sets and removes quotas."""

from __future__ import annotations

import click

from tiercluster.cli.connections import open_admin
from tiercluster.cli.exit_codes import print_note
from tiercluster.cli.groups import CommandGroup
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import json_flag, reach_cluster
from tiercluster.cli.rendering import print_json
from tiercluster.common.units import parse_size, short_size
from tiercluster.tiermap import LimitNamespace
from tiercluster.values.keys import encode_namespace
from tiercluster.values.labels import label_of

from . import proposals

MIN_LIMIT_BYTES = 2**20  # a forgotten unit must not empty a namespace
MAX_LIMIT_BYTES = 2**60


@click.group(cls=CommandGroup)
def namespace() -> None:
    """Set or remove the quota of a namespace.

    `tiercluster namespaces` shows the quotas and their use.

    \b
    Example:
      tiercluster namespace limit team-a 200GiB
    """


@namespace.command()
@click.argument("name")
@click.argument("size")
@reach_cluster
@json_flag
@click.pass_context
def limit(ctx: click.Context, name: str, size: str, as_json: bool) -> None:
    """Limit namespace NAME to SIZE, or remove its limit with `none`.

    When a namespace exceeds its limit, its own least valuable entries are evicted. Lowering the
    limit can therefore evict entries at once. SIZE counts each entry once: with two replicas the
    disks hold twice as much. An empty NAME stands for the keys without a namespace.

    \b
    Example:
      tiercluster namespace limit team-a 200GiB
      tiercluster namespace limit team-a none
    """
    try:
        encoded = encode_namespace(name)
        limit_bytes = _parse_limit(size)
    except ValueError as error:
        raise click.UsageError(str(error)) from None

    command = LimitNamespace(**proposals.envelope(), namespace=encoded, limit_bytes=limit_bytes)
    with open_admin(invocation_of(ctx)) as admin:
        version = proposals.propose(admin, command, label_of(encoded)).version

    if as_json:
        print_json({"namespace": name, "limit_bytes": limit_bytes or None, "version": version})
    else:
        state = f"is limited to {short_size(limit_bytes)}" if limit_bytes else "has no limit"
        print_note(f"{label_of(encoded)} {state} (map version {version})")


def _parse_limit(size: str) -> int:
    """Parse a quota into bytes. "none" becomes 0, which means no limit in the tier map."""
    if size.lower() == "none":
        return 0

    limit_bytes = parse_size(size)
    if not MIN_LIMIT_BYTES <= limit_bytes <= MAX_LIMIT_BYTES:
        raise ValueError(
            f"the limit must be between 1MiB and 2**60 bytes, not {size}; pass `none` to remove "
            "the limit"
        )
    return limit_bytes
