"""Builds the picture of one game day scenario. Pure."""

from __future__ import annotations

from tiercluster.checks import INF
from tiercluster.cli.picture.scene import Mark, Scene
from tiercluster.cli.picture.timeline import Timeline

from .report import Round


def scene(played: Round) -> Scene:
    """The reads and the tiers during this scenario, with its moments."""
    summary = (
        f"{len(played.ops):,} calls, {len(played.troubles)} failed, "
        f"{len(played.breaches)} reads stale: {played.word}"
    )
    answered = [op.ret for op in played.ops if op.ret != INF]
    last = max([*answered, played.moments.ended, played.moments.recovered or 0.0])
    return Scene(str(played.step), summary, _reads(played), last, played.states, _marks(played))


def _reads(played: Round) -> Timeline:
    reads = Timeline(min((op.call for op in played.ops), default=played.moments.injected))
    for op in played.ops:
        if op.f == "r" and op.ret != INF:
            reads.record(op.ret, op.ret - op.call)
    for trouble in played.troubles:
        if trouble.is_read:
            reads.fail(trouble.at)
    return reads


def _marks(played: Round) -> list[Mark]:
    moments = played.moments
    errors = (t.at for t in played.troubles if t.at >= moments.injected)
    committed, told = played.committed or (None, ())
    named = (
        (moments.injected, "fault"),
        (next(errors, None), "first failed call"),
        (committed, "committed"),
        (max(told, default=None) if len(told) == len(played.diaries) else None, "last client told"),
        (moments.ended if played.step.scenario.ends else None, "healed"),
        (moments.recovered, "in service"),
    )
    marks = [Mark(at, text) for at, text in named if at is not None]
    return sorted(marks, key=lambda mark: mark.at)
