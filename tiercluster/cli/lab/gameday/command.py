"""`tiercluster gameday`: inject faults into your own cluster, check its answers, give a verdict."""

from __future__ import annotations

import signal
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from tiercluster.cli.connections import fetch_view
from tiercluster.cli.exit_codes import Code, Stop, print_note
from tiercluster.cli.invocation import Invocation, invocation_of
from tiercluster.cli.lab.measuring import Narrator
from tiercluster.cli.lab.picture.saving import picture_flag, save
from tiercluster.cli.options import Seconds, json_flag, reach_cluster, size
from tiercluster.cli.rendering import print_json, print_table

from .plan import ALL, SCENARIOS, FaultTarget, Plan, PlanRequest, make_plan
from .report import COLUMNS, DayReport, Round, scene
from .run import GameDay

MIN_S, MAX_S = 1.0, 60.0  # of a fault: long enough to be noticed, within a node's limit


@click.command()
@click.option(
    "--scenario",
    "scenarios",
    type=click.Choice((*SCENARIOS, ALL)),
    multiple=True,
    default=("eio",),
    show_default=True,
    help="Fault to inject; may be repeated.",
)
@click.option(
    "--target",
    "targets",
    multiple=True,
    metavar="NODE or NODE/TIER",
    help="Where to inject the fault. [default: the cold tier of a node that allows faults]",
)
@click.option(
    "--duration",
    type=Seconds(MIN_S, MAX_S),
    default=5.0,
    show_default=True,
    metavar="S",
    help="How long each fault lasts, in seconds.",
)
@click.option(
    "--blast-radius",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    metavar="N",
    help="Maximum number of nodes to affect.",
)
@click.option(
    "--timeout",
    type=Seconds(min=0),
    default=60.0,
    show_default=True,
    metavar="S",
    help="Seconds to wait for recovery after each fault.",
)
@click.option(
    "--fill",
    default="1GiB",
    show_default=True,
    type=size(),
    metavar="SIZE",
    help="Maximum amount of data to write to reach a lower tier.",
)
@click.option(
    "--dry-run", is_flag=True, help="Only print the plan, or the reason it would be refused."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@picture_flag
@reach_cluster
@json_flag
@click.pass_context
def gameday(
    ctx: click.Context,
    scenarios: tuple[str, ...],
    targets: tuple[str, ...],
    duration: float,
    blast_radius: int,
    timeout: float,
    fill: int,
    dry_run: bool,
    yes: bool,
    picture: Path | None,
    as_json: bool,
) -> None:
    """Inject a fault under load and verify that the cluster's guarantees hold.

    Prints the plan, generates traffic in a separate namespace, injects the fault, follows failover
    and recovery, and checks every read. Faults expire automatically; Ctrl-C clears them
    immediately. Exits with 1 if a guarantee was violated.

    Refused (exit code 6) if a target node was started without --allow-faults, if the cluster is
    unhealthy, or if the safety check would not allow the loss.

    \b
    Example:
      tiercluster gameday --dry-run
      tiercluster gameday --scenario eio --target n2/cold --yes
      tiercluster gameday --scenario all --target n2 --json --yes > report.json
    """
    invocation = invocation_of(ctx)
    request = PlanRequest(
        scenarios=scenarios,
        targets=tuple(map(FaultTarget.parse, targets)),
        duration_s=duration,
        blast_radius=blast_radius,
        fill_limit=fill,
        namespace=f"gameday-{uuid.uuid4().hex[:8]}",
    )
    plan = make_plan(fetch_view(invocation), request)
    if dry_run:
        _show_plan(plan, as_json)
        return
    for line in plan.lines():
        click.echo(line, err=as_json)
    _confirm(yes)
    report = _play(invocation, plan, timeout, as_json)
    if picture is not None:
        save(picture, list(map(scene, report.rounds)))
    if as_json:
        print_json(report.document())
    else:
        _show(report)
    ctx.exit(Code.DONE if report.is_good else Code.FAILED)


def _show_plan(plan: Plan, as_json: bool) -> None:
    if as_json:
        print_json(plan.document())
        return
    for line in plan.lines():
        click.echo(line)


def _confirm(is_sure: bool) -> None:
    if is_sure:
        return
    try:
        is_sure = click.confirm("Go?", err=True)
    except click.Abort:  # nobody is there to answer
        print_note()
    if not is_sure:
        raise Stop(Code.REFUSED, "not confirmed, so nothing was changed; --yes skips the prompt")


def _play(invocation: Invocation, plan: Plan, timeout_s: float, as_json: bool) -> DayReport:
    narrator = Narrator(to_stderr=as_json)
    with _interruptible():
        rounds: list[Round] = list(GameDay(invocation, plan, timeout_s, narrator).play())
    return DayReport(plan, rounds)


@contextmanager
def _interruptible() -> Iterator[None]:
    """Let SIGTERM and ctrl-c end the faults on exit, even if the shell had us ignore them."""
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    for number in before:
        signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _show(report: DayReport) -> None:
    click.echo()
    print_table(COLUMNS, report.rows())
    click.echo()
    for line in report.lines():
        click.echo(line)
