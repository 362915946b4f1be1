"""The page's data as one JSON document: the map, every member's figures, committed changes.

Its shape is in docs/page.md. The changes are encoded once and not for each reader.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import isfinite
from typing import Any

from tiercluster import __version__
from tiercluster.node.control.node_view import NodeView
from tiercluster.node.refill_status import RefillStatus
from tiercluster.node.shard.status import tier_figures
from tiercluster.tiermap import MAX_EVENTS, Event, Member, TierRecord, event_to_json

Said = Mapping[str, Any]  # a node's answer to STATUS
FIGURES = ("entries", "bytes", "capacity_bytes", "hits", "misses", "reads_p95_s", "writes_p95_s")


@dataclass(frozen=True, slots=True)
class Changes:
    """The committed changes from the map's state, oldest first, with their JSON encodings."""

    events: tuple[Event, ...] = ()
    encoded: tuple[str, ...] = ()

    def use(self, events: tuple[Event, ...]) -> Changes:
        """These events; the same object if they are unchanged."""
        if events is self.events:
            return self
        known = {id(event): text for event, text in zip(self.events, self.encoded, strict=True)}
        encoded = (known.get(id(event)) or _json(event_to_json(event)) for event in events)
        return Changes(events, tuple(encoded))

    def after(self, version: int) -> Sequence[str]:
        """The changes of later versions, encoded."""
        return self.encoded[bisect_right(self.events, version, key=lambda e: e.version) :]


@dataclass(frozen=True, slots=True)
class PageState:
    """The document at one moment; `body` adds the events."""

    head: str = "{}"
    changes: Changes = Changes()

    def body(self, since: int) -> bytes:
        """The document with the events after version ``since``."""
        events = ",".join(self.changes.after(since))
        return f'{self.head[:-1]},"events":[{events}]}}'.encode()


def snapshot(
    view: NodeView, said: Mapping[str, Said], changes: Changes, wall: float, has_keys: bool
) -> PageState:
    """``said``: the STATUS of the other members that answered; ``wall``: seconds since 1970."""
    return PageState(_json(_head(view, said, wall, has_keys)), changes.use(view.events))


def _head(view: NodeView, said: Mapping[str, Said], wall: float, has_keys: bool) -> dict[str, Any]:
    status, mine = view.leader_status, _own(view)
    return {
        "node": view.node,
        "time": wall,
        "program": __version__,
        "cluster": view.map.cluster,
        "founded": view.map.founded,
        "version": view.map.version,
        "leader": status.leader if status.quorum else None,
        "quorum": status.quorum,
        "note": status.note,
        "has_keys": has_keys,
        "max_events": MAX_EVENTS,
        "nodes": [
            _node(m, mine if m.id == view.node else said.get(m.id)) for m in view.map.present
        ],
    }


def _own(view: NodeView) -> Said:
    said = {"serving": view.serving, "serving_reason": view.serving_reason}
    if view.stats is None:
        return said
    return {**said, "tiers": tier_figures(view.stats), "counters": dict(view.stats.counters)}


def _node(member: Member, said: Said | None) -> dict[str, Any]:
    told = said or {}
    tiers = told.get("tiers")
    figures = {t.get("tier"): t for t in tiers if isinstance(t, dict)} if tiers else {}
    refill = RefillStatus.of(told.get("counters", {}))
    return {
        "id": member.id,
        "address": member.address,
        "state": str(member.state),
        "reason": member.reason,
        "answers": said is not None,
        "serving": told.get("serving") is True,
        "serving_reason": str(told.get("serving_reason", "")),
        "slots_to_fill": _number(refill.slots) if said is not None else None,
        "refill": refill.text,
        "tiers": [_tier(record, figures.get(str(record.tier), {})) for record in member.tiers],
    }


def _tier(record: TierRecord, figures: Said) -> dict[str, Any]:
    return {
        "tier": str(record.tier),
        "state": str(record.state),
        "generation": record.generation,
        "suspect": record.suspect,
        "reason": record.reason,
        "note": str(figures.get("note", "")),
        **{name: _number(figures.get(name)) for name in FIGURES},
    }


def _number(told: object) -> float | None:
    """A figure reported by a member; None unless it is a finite number."""
    return told if isinstance(told, int | float) and isfinite(told) else None


def _json(document: object) -> str:
    return json.dumps(document, ensure_ascii=False, separators=(",", ":"))
