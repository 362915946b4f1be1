"""`tiercluster fault`: inject faults into a tier's own I/O path, to test failover."""

from __future__ import annotations

import click

from tiercluster.cli.connections import open_admin
from tiercluster.cli.groups import CommandGroup
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import Number, Seconds, json_flag, reach_cluster
from tiercluster.cli.rendering import print_json
from tiercluster.client.admin import Admin
from tiercluster.errors import ErrorCause, Refused, with_cause

from . import proposals
from .proposals import Target, parse_target

KINDS = ("eio", "enospc", "slow", "corrupt", "hang")
DEFAULT_MS = 1000.0
MAX_FOR_S = 300.0  # the most that a node accepts


@click.group(cls=CommandGroup)
def fault() -> None:
    """Inject faults into a tier's I/O path to test failover.

    Refused (exit code 6) unless the node was started with --allow-faults. Do not use this on
    production data.

    \b
    Example:
      tiercluster fault inject n2/cold --kind eio
      tiercluster fault clear n2/cold
    """


@fault.command()
@click.argument("ref")
@click.option("--kind", type=click.Choice(KINDS), required=True, help="Kind of fault to inject.")
@click.option(
    "--ms",
    type=Number(min=0),
    default=DEFAULT_MS,
    show_default=True,
    metavar="N",
    help="How long each operation takes with --kind slow. A hang lasts until the fault is cleared.",
)
@click.option(
    "--rate",
    type=Number(min=0, max=1, min_open=True),
    default=1.0,
    show_default=True,
    metavar="P",
    help="Fraction of operations to affect.",
)
@click.option(
    "--for",
    "for_s",
    type=Seconds(min=0, max=MAX_FOR_S),
    default=0.0,
    metavar="S",
    help=f"Clear the fault after S seconds (at most {MAX_FOR_S:g}). [default: until cleared]",
)
@reach_cluster
@json_flag
@click.pass_context
def inject(
    ctx: click.Context, ref: str, kind: str, ms: float, rate: float, for_s: float, as_json: bool
) -> None:
    """Make a tier's operations fail until the fault is cleared or the node restarts.

    \b
    Example:
      tiercluster fault inject n2/cold --kind eio
      tiercluster fault inject n1/cold --kind slow --ms 400 --rate 0.2 --for 30
    """
    target = parse_target(ref)
    with open_admin(invocation_of(ctx)) as admin:
        _set_fault(admin, target, kind=kind, ms=ms, rate=rate, for_s=for_s)
    if as_json:
        injected = {"kind": kind, "ms": ms, "rate": rate, "for_s": for_s or None}
        print_json([{"ref": str(ref), **injected} for ref in target.refs])
    else:
        until = f" for {for_s:g} s" if for_s else ""
        click.echo(f"{target}: {kind} in {rate:.0%} of its operations{until}")


@fault.command()
@click.argument("ref")
@reach_cluster
@json_flag
@click.pass_context
def clear(ctx: click.Context, ref: str, as_json: bool) -> None:
    """Clear a tier's injected faults. The tier returns to service once its probes succeed.

    \b
    Example:
      tiercluster fault clear n2/cold
    """
    target = parse_target(ref)
    with open_admin(invocation_of(ctx)) as admin:
        _set_fault(admin, target, kind="", ms=0.0, rate=0.0, for_s=0.0)
    if as_json:
        print_json([{"ref": str(tier_ref), "kind": None} for tier_ref in target.refs])
    else:
        click.echo(f"{target}: no faults")


def _set_fault(
    admin: Admin, target: Target, kind: str, ms: float, rate: float, for_s: float
) -> None:
    """Inject a fault into each of the target's tiers. An empty ``kind`` clears their faults."""
    proposals.find_target(admin.hello(), target)
    for ref in target.refs:
        try:
            admin.fault(ref.node, str(ref.tier), kind, ms, rate, for_s * 1000)
        except Refused as error:  # A node refuses a fault for no other reason.
            with_cause(error, ErrorCause.FAULTS_NOT_ALLOWED)
            raise
