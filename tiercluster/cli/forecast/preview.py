"""`tier drain --dry-run`: what a drain would do, without doing it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import click

from tiercluster.cli.admin_connection import look_through
from tiercluster.cli.cluster_view import tier_list_document
from tiercluster.cli.rendering import print_json, print_table
from tiercluster.cli.session import AdminLike
from tiercluster.cluster.errors import TierclusterError
from tiercluster.node.health.view import View
from tiercluster.tiermap import (
    Drain,
    Evidence,
    MapState,
    Member,
    OutcomeCode,
    Tier,
    TierMap,
    TierRef,
    apply,
    evidence,
    outcome_of,
)
from tiercluster.units import short_size

from .forecast import PLACES, Forecast, forecast

BELOW = {Tier.HOT: (Tier.WARM, Tier.COLD), Tier.WARM: (Tier.COLD,), Tier.COLD: ()}


@dataclass(frozen=True, slots=True)
class Preview:
    """``refused``: why the cluster would not do it; empty if it would. ``goes_to``: the tier that
    takes the entries, or a description of their fate."""

    ref: TierRef
    refused: str
    entries: int
    size_bytes: int
    goes_to: str
    forecast: Forecast | None

    def document(self) -> dict[str, Any]:
        """For ``--json``."""
        found = self.forecast
        return {
            "ref": str(self.ref),
            "refused": self.refused or None,
            "entries": self.entries,
            "bytes": self.size_bytes,
            "goes_to": self.goes_to,
            "hit_ratio": _sides(found, lambda load: round(load.hit_ratio, 4)),
            "reads_per_s": _sides(
                found, lambda load: dict(zip(PLACES, map(_rate, load.answered), strict=True))
            ),
            "sampled_from_reads": found.reads if found else 0,
        }


def _sides(found: Forecast | None, of: Any) -> dict[str, Any] | None:
    return {"now": of(found.now), "afterwards": of(found.after)} if found else None


def _rate(reads_per_s: float) -> float:
    return round(reads_per_s, 1)


def preview(admin: AdminLike, member: Member, drain: Drain) -> Preview:
    """Preview the drain of one tier."""
    view, ref = look_through(admin), TierRef(drain.node, drain.tiers[0])
    held = next(tier for tier in tier_list_document(view) if tier["ref"] == str(ref))
    outcome = outcome_of(apply(MapState(view.map), drain), drain.id)
    refused = outcome.reason if outcome and outcome.code is OutcomeCode.REFUSED else ""
    goes_to = _goes_to(view, member, ref)
    return Preview(
        ref, refused, held["entries"], held["bytes"], goes_to, foreseen(admin, view.map, ref)
    )


def _goes_to(view: View, member: Member, ref: TierRef) -> str:
    below = next((tier for tier in BELOW[ref.tier] if member.tier(tier).is_usable), None)
    if below is not None:
        return f"{member.id}/{below}"
    return "other nodes, which have copies" if view.map.copies > 1 else "nowhere: they are lost"


def foreseen(admin: AdminLike, tier_map: TierMap, ref: TierRef) -> Forecast | None:
    """The forecast from the node's read sample; None if it has none, or does not answer."""
    member = tier_map.member(ref.node)
    usable = [record.tier for record in member.tiers if record.is_usable] if member else []
    try:
        return forecast(admin.read_sample(ref.node), usable, ref.tier, tier_map.copies)
    except TierclusterError:
        return None


def facts(found: Forecast | None) -> Evidence:
    """The forecast as evidence of the decision to drain, for `tier why`."""
    if found is None:
        return ()
    before, after = (round(load.hit_ratio, 4) for load in (found.now, found.after))
    return evidence(hit_ratio=before, foreseen_hit_ratio=after)


def show(found: Preview, *, as_json: bool) -> None:
    """Print the preview."""
    if as_json:
        print_json(found.document())
        return
    held = f"{found.entries:,} entries ({short_size(found.size_bytes)})"
    click.echo(f"nothing was done. {found.ref} has {held}; they would go to {found.goes_to}")
    if found.refused:
        click.echo(f"the cluster would refuse it: {found.refused}")
    if found.forecast is None:
        click.echo(f"{found.ref.node} has had too few reads to predict its hit ratio")
        return
    click.echo()
    print_table((f"reads of {found.ref.node}", "#now", "#afterwards"), _rows(found.forecast))


def _rows(found: Forecast) -> list[tuple[str, str, str]]:
    now, after = found.now, found.after
    places = zip(PLACES, now.answered, after.answered, strict=True)
    return [
        ("hit ratio", f"{now.hit_ratio:.1%}", f"{after.hit_ratio:.1%}"),
        *((f"answered by {place}", f"{a:,.0f}/s", f"{b:,.0f}/s") for place, a, b in places),
        ("missed", f"{now.missed:,.0f}/s", f"{after.missed:,.0f}/s"),
    ]
