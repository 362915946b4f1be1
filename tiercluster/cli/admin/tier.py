"""`tiercluster tier`: take single tiers out of service, put them back, explain their state."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import click

from tiercluster.cli.connections import fetch_view, open_admin, read_view
from tiercluster.cli.exit_codes import Code
from tiercluster.cli.groups import CommandGroup
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import force_drain_flag, json_flag, reach_cluster, wait_flags
from tiercluster.cli.rendering import print_json, print_table, styled
from tiercluster.cluster.protocol.last_copies import loss_by
from tiercluster.cluster.protocol.node_status import NodeStatus
from tiercluster.common.units import short_size
from tiercluster.node.monitoring.health.findings import explain_reason
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import (
    READ_ONLY,
    TIERS,
    Drain,
    Event,
    MapState,
    Member,
    OutcomeCode,
    Tier,
    TierMap,
    TierRef,
    apply,
    event_to_json,
    outcome_of,
    refusal_of_exclusion,
)

from . import proposals
from .documents import hit_ratio, reason_of, state_of, tier_list_document
from .events import print_events
from .proposals import Target, parse_target
from .stopped_nodes import refusal_for_stopped_nodes

# Where the entries of a drained cold tier go if other nodes can take over its keys.
_TO_OTHER_NODES = "other nodes, which would store them instead"


@click.group(cls=CommandGroup)
def tier() -> None:
    """List, drain, restore, probe and explain individual tiers.

    REF is NODE/TIER, such as n2/cold, or NODE/* for all tiers of a node (quote the asterisk).

    \b
    Example:
      tiercluster tier list
      tiercluster tier drain n2/cold --wait
    """


@tier.command("list")
@reach_cluster
@json_flag
@click.pass_context
def list_(ctx: click.Context, as_json: bool) -> None:
    """List all tiers with their state, its reason, and the map version of the last change.

    A tier starts a new generation when it comes back from an outage, so that it never serves
    entries from before the outage.

    \b
    Example:
      tiercluster tier list
      tiercluster tier list --json | jq -r '.[] | [.ref, .state] | @tsv'
    """
    document = tier_list_document(fetch_view(invocation_of(ctx)))
    if as_json:
        print_json(document)
        return
    columns = ("ref", "state", "#generation", "#since", "#entries", "#size", "#hit ratio", "reason")
    print_table(columns, [_tier_row(tier) for tier in document])


def _tier_row(tier: dict[str, Any]) -> tuple[object, ...]:
    """Convert a tier's JSON document to its row in `tier list`."""
    return (
        tier["ref"],
        tier["state"],
        tier["generation"],
        tier["since_version"],
        tier["entries"],
        short_size(tier["bytes"]),
        hit_ratio(tier["hits"], tier["misses"]),
        tier["reason"],
    )


@tier.command()
@click.argument("ref")
@click.option("--dry-run", is_flag=True, help="Show what would move, without changing anything.")
@force_drain_flag
@wait_flags
@reach_cluster
@json_flag
@click.pass_context
def drain(
    ctx: click.Context,
    ref: str,
    dry_run: bool,
    force: bool,
    wait: bool,
    timeout: float,
    as_json: bool,
) -> None:
    """Take tiers out of service for maintenance.

    A DRAINING tier accepts no new entries, but can still be read. Entries in memory move to another
    tier of the same node where possible, and entries on disk are copied to other nodes. The tier
    becomes DRAINED once the other nodes have the copies that they need. If the tier has failed, the
    drain waits at most 30 s for those copies. Draining a drained tier does nothing, and exits with
    code 0.

    The cluster refuses (exit code 6) if too little would remain in service, or if the last copy of
    an expensive or frequently read value would be lost. --force overrides the refusal. If a forced
    drain makes no progress for 60 s, it discards what the other nodes have not copied.

    --wait shows the progress, and returns once the tier is DRAINED. It is then safe to remove the
    disk. If any entries could not be moved, --wait says how many. They are lost unless another node
    has a copy.

    --dry-run shows what would move where, and the tier's share of its node's hits.

    \b
    Example:
      tiercluster tier drain n2/cold --dry-run
      tiercluster tier drain n2/cold --wait --timeout 120
    """
    wait_s = timeout if wait else None
    target = parse_target(ref)
    if dry_run:
        _print_drain_preview(ctx, target, force, as_json)
        return
    proposals.drain(invocation_of(ctx), target, force=force, wait_s=wait_s, as_json=as_json)


def _print_drain_preview(ctx: click.Context, target: Target, force: bool, as_json: bool) -> None:
    """Print what draining a tier would do, and exit with the code for a refusal if it applies."""
    if len(target.tiers) > 1:
        raise click.UsageError("--dry-run takes one tier at a time, such as n2/cold")

    with open_admin(invocation_of(ctx)) as admin:
        view = read_view(admin)
    member = proposals.find_target(view.map, target)
    prediction = preview(view, member, proposals.build_drain(target, force=force))

    if as_json:
        print_json(prediction.document())
    else:
        click.echo("\n".join(prediction.lines()))
    ctx.exit(Code.REFUSED if prediction.refused else Code.DONE)


@tier.command()
@click.argument("ref")
@wait_flags
@reach_cluster
@json_flag
@click.pass_context
def restore(ctx: click.Context, ref: str, wait: bool, timeout: float, as_json: bool) -> None:
    """Return tiers to service.

    A tier becomes RECOVERING, then UP once its probes succeed. This ends a drain, and restarts
    probing of a tier that is DOWN or that failed so often that it was no longer probed.

    A tier that is already UP is probed first. If that probe fails, the command exits with code 1;
    with --wait, it exits with code 5 unless the tier recovers in time.

    \b
    Example:
      tiercluster tier restore n2/cold --wait
    """
    wait_s = timeout if wait else None
    proposals.restore(invocation_of(ctx), parse_target(ref), wait_s=wait_s, as_json=as_json)


@tier.command()
@click.argument("ref")
@reach_cluster
@json_flag
@click.pass_context
def probe(ctx: click.Context, ref: str, as_json: bool) -> None:
    """Test a tier now by writing, reading back, verifying and deleting a probe entry.

    Exits with code 1 if a probe fails. Probing does not change the tier's state. If the tier has
    just failed, the probe waits until the tier's circuit breaker allows another attempt; if that
    takes too long, the failure is reported as not_now.

    \b
    Example:
      tiercluster tier probe n2/cold
    """
    target = parse_target(ref)
    with open_admin(invocation_of(ctx)) as admin:
        proposals.find_target(admin.hello(), target)
        results = []
        for tier_ref in target.refs:
            report = admin.probe(tier_ref.node, str(tier_ref.tier))
            results.append({"ref": str(tier_ref), "ok": bool(report.get("ok")), **report})

    if as_json:
        print_json(results if len(results) > 1 else results[0])
    else:
        rows = [_probe_row(result) for result in results]
        print_table(("ref", "result", "#took ms", "failure"), rows)

    all_passed = all(result["ok"] for result in results)
    ctx.exit(Code.DONE if all_passed else Code.FAILED)


def _probe_row(probed: dict[str, Any]) -> tuple[object, ...]:
    took_ms = probed.get("took_ms")
    took = f"{took_ms:.2f}" if isinstance(took_ms, int | float) else "-"
    return probed["ref"], "ok" if probed["ok"] else "fail", took, proposals.probe_failure(probed)


@tier.command()
@click.argument("ref")
@reach_cluster
@json_flag
@click.pass_context
def why(ctx: click.Context, ref: str, as_json: bool) -> None:
    """Explain a tier's state: show the decisions about it and their evidence, oldest first.

    Decisions about the whole node are included, because they also affect the tier.

    \b
    Example:
      tiercluster tier why n2/cold
    """
    target = parse_target(ref)
    with open_admin(invocation_of(ctx)) as admin:
        tier_map = admin.hello()
        proposals.find_target(tier_map, target)
        history = admin.events(0)
        explanations = [_explain_tier(tier_map, tier_ref, history) for tier_ref in target.refs]

    if as_json:
        documents = []
        for explanation in explanations:
            events = [event_to_json(event) for event in explanation["history"]]
            documents.append({**explanation, "history": events})
        print_json(documents if len(documents) > 1 else documents[0])
        return

    for explanation in explanations:
        for line in _summarize_state(explanation):
            click.echo(styled(line).plain)
        if explanation["history"]:
            click.echo()
            print_events(explanation["history"])
        else:
            click.echo("no decisions recorded")


def _explain_tier(tier_map: TierMap, ref: TierRef, history: list[Event]) -> dict[str, Any]:
    """Collect the current state of a tier, and the events that led to that state."""
    member: Member = proposals.find_target(tier_map, Target(ref.node, (ref.tier,)))
    record = member.tier(ref.tier)
    return {
        "ref": str(ref),
        "state": str(state_of(member, record)),
        "generation": record.generation,
        "suspect": record.suspect,
        "unplaced_in": member.disk_excluded_version if ref.tier is Tier.COLD else 0,
        "reason": reason_of(member, record),
        "by": record.by,
        "since_version": record.since_version,
        "evidence": dict(record.evidence),
        "history": [event for event in history if event.ref in (str(ref), ref.node)],
    }


def _summarize_state(explanation: dict[str, Any]) -> list[str]:
    """Format a tier's state and the reason for it as a few lines."""
    headline = (
        f"{explanation['ref']}   {explanation['state']}   generation {explanation['generation']}"
    )
    if explanation["suspect"]:
        headline += "   SUSPECT: it is failing, but a safety check refused to mark it DOWN"
    lines = [headline]

    reason = explanation["reason"]
    if reason == READ_ONLY:  # Becoming read-only does not update ``since_version``.
        lines.append(READ_ONLY)
    elif reason:
        lines.append(f"since version {explanation['since_version']}: {explain_reason(reason)}")

    unplaced_version = explanation["unplaced_in"]
    if unplaced_version:
        lines.append(f"since version {unplaced_version}: other nodes store its values instead")
    return lines


# --- `tier drain --dry-run` -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Preview:
    """What draining a tier would do, for `tier drain --dry-run`.

    Attributes:
        ref: The tier to drain.
        refused: Why the cluster would refuse; empty if it would accept.
        goes_to: The tier that would take the entries, or a description of what happens to them.
        status: The status of the tier's node; None if the node does not answer.
    """

    ref: TierRef
    refused: str
    goes_to: str
    status: NodeStatus | None

    @property
    def share_of_hits(self) -> float | None:
        """The tier's share of its node's hits since the node started; None if there were none."""
        if self.status is None:
            return None
        hits = sum(tier.hits for tier in self.status.tiers) + self.status.count("remote_hits")
        return round(self.status.tier(self.ref.tier).hits / hits, 4) if hits else None

    def document(self) -> dict[str, Any]:
        """Build the output of ``--json``. The counts of an unresponsive node are 0."""
        report = (self.status or NodeStatus()).tier(self.ref.tier)
        return {
            "ref": str(self.ref),
            "refused": self.refused or None,
            "entries": report.entries,
            "bytes": report.bytes,
            "goes_to": self.goes_to,
            "share_of_hits": self.share_of_hits,
        }

    def lines(self) -> list[str]:
        """Format the preview as lines of text for the operator."""
        ref = self.ref
        if self.status is None:
            lines = [
                f"dry run: {ref.node} is not responding, so the entries in {ref} cannot be counted"
            ]
        else:
            report = self.status.tier(ref.tier)
            entries = f"{report.entries:,} entries ({short_size(report.bytes)})"
            lines = [f"dry run: {ref} has {entries}; they would go to {self.goes_to}"]
            if self.goes_to == _TO_OTHER_NODES:
                lines.append(
                    f"the drain would also copy values that {ref.node} has in memory, which are "
                    "not counted above"
                )

            share = self.share_of_hits
            if share is not None:
                lines.append(
                    f"{ref} has answered {share:.1%} of the hits of {ref.node} since that node "
                    "started"
                )
            elif ref.tier is not Tier.COLD:
                lines.append(f"{ref.node} has had no hits since it started")

        if self.refused:
            lines.append(f"the cluster would refuse the drain: {self.refused}")
        return lines


def preview(view: View, member: Member, drain: Drain) -> Preview:
    """Predict whether the cluster would accept a tier's drain, and where its entries would go."""
    ref = TierRef(drain.node, drain.tiers[0])
    outcome = outcome_of(apply(MapState(view.map), drain), drain.id)
    refused = outcome.reason if outcome and outcome.code is OutcomeCode.REFUSED else ""
    if not (refused or drain.force):
        refused = refusal_for_stopped_nodes(view, drain) or loss_by(
            drain, view.map, view.statuses.get
        )
    return Preview(
        ref, refused, _describe_destination(view, member, ref.tier), view.statuses.get(ref.node)
    )


def _describe_destination(view: View, member: Member, drained: Tier) -> str:
    """Describe where a drained tier's entries would go: to a lower tier, or to other nodes."""
    lower_tiers = TIERS[TIERS.index(drained) + 1 :]
    for tier in lower_tiers:
        if member.tier(tier).is_usable:
            return f"{member.id}/{tier}"
    if drained is Tier.COLD and not refusal_of_exclusion(view.map, member.id):
        return _TO_OTHER_NODES
    return (
        "other nodes, which have replicas" if view.map.copies > 1 else "nowhere: they would be lost"
    )
