"""Builds the dashboard's JSON document: the tier map, members' statistics, and recent events.

Its shape is in docs/operate/observability.md. The changes are encoded once for all readers.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tiercluster import __version__
from tiercluster.cluster.protocol.node_status import NodeStatus, TierReport
from tiercluster.cluster.protocol.usage import NodeUsage
from tiercluster.node.monitoring.health.findings import Finding, findings
from tiercluster.node.monitoring.health.machines import Machine, is_grouped, machines
from tiercluster.node.monitoring.health.view import View
from tiercluster.node.monitoring.node_view import NodeView
from tiercluster.node.monitoring.usage import namespaces_document, summarize
from tiercluster.tiermap import MAX_EVENTS, Event, Member, TierRecord, event_to_json

TIER_FIGURES = ("entries", "bytes", "capacity_bytes", "hits", "misses", "waiting_share", "is_slow")
MAX_VERSION_CHARS = 18
MAX_NAMESPACES = 20  # how many the dashboard lists by name


@dataclass(frozen=True, slots=True)
class Changes:
    """The committed changes from the tier map's state, oldest first, with their JSON encodings."""

    events: tuple[Event, ...] = ()
    encoded: tuple[str, ...] = ()

    def use(self, events: tuple[Event, ...]) -> Changes:
        """Return a new `Changes` that holds these events together with their JSON encodings.

        Most events were already in the previous list, so their encodings are reused.
        """
        if events is self.events:
            return self

        # An event that was in the previous list is the very same object, so look it up by `id`.
        json_by_event_id = {
            id(event): text for event, text in zip(self.events, self.encoded, strict=True)
        }
        encoded = []
        for event in events:
            text = json_by_event_id.get(id(event))
            if text is None:
                text = _json(event_to_json(event))
            encoded.append(text)
        return Changes(events, tuple(encoded))

    def after(self, version: int) -> Sequence[str]:
        """Return the JSON of each event that is newer than this tier map version."""
        first_newer = bisect_right(self.events, version, key=lambda event: event.version)
        return self.encoded[first_newer:]


@dataclass(frozen=True, slots=True)
class PageState:
    """The dashboard's JSON document at one moment; `body` adds the events that a reader lacks."""

    head: str = "{}"
    changes: Changes = Changes()

    def body(self, since: int) -> bytes:
        """Return the JSON document, with the events after map version ``since``."""
        events = ",".join(self.changes.after(since))
        unclosed_head = self.head.removesuffix("}")
        return f'{unclosed_head},"events":[{events}]}}'.encode()


def since_version(query: str) -> int:
    """Parse the query string ``since=VERSION``; return 0 for anything else."""
    version = query.removeprefix("since=")[:MAX_VERSION_CHARS]
    return int(version) if version.isascii() and version.isdigit() else 0


def snapshot(
    view: NodeView,
    others: Mapping[str, NodeStatus],
    changes: Changes,
    wall: float,
    has_keys: bool,
    unasked: frozenset[str] = frozenset(),
) -> PageState:
    """Build the dashboard's document from the current state of the cluster.

    Args:
        view: This node's state.
        others: The statuses of the other members that answered, by id.
        changes: The events of the previous snapshot, whose JSON is reused.
        wall: The Unix time in seconds.
        has_keys: Whether the node uses credentials.
        unasked: The members that were not queried this time.
    """
    cluster_view = view.combined_with(others, unasked)
    all_machines = machines(cluster_view.map)
    # The page lists machines only if grouping the members by machine helps the reader.
    shown_machines = all_machines if is_grouped(all_machines) else []
    repair = cluster_view.repair

    # These are all fields of the document, except for the events.
    head = {
        "node": view.node,
        "time": wall,
        "program": __version__,
        "cluster": cluster_view.map.cluster,
        "founded": cluster_view.map.cluster_id,
        "version": cluster_view.map.version,
        "leader": cluster_view.leader,
        "quorum": cluster_view.has_quorum,
        "note": view.leader_status.note,
        "has_keys": has_keys,
        "max_events": MAX_EVENTS,
        "findings": [_finding_fields(finding) for finding in findings(cluster_view)],
        "repair": repair.document() if repair else None,
        "machines": [_machine_fields(machine) for machine in shown_machines],
        "nodes": [_node_fields(cluster_view, member) for member in cluster_view.map.present],
    }
    return PageState(_json(head), changes.use(view.events))


def usage_document(
    view: NodeView,
    others: Mapping[str, NodeUsage],
    unasked: frozenset[str] = frozenset(),
    hides_names: bool = False,
) -> bytes:
    """Build the body of /usage.json: the cluster's usage by namespace.

    Args:
        view: This node's state.
        others: The usage reports of the other members that answered, by id.
        unasked: The members that were not queried this time.
        hides_names: Whether to leave out the names of namespaces.
    """
    reports = dict(others)
    if view.stats and view.stats.usage:
        reports[view.node] = view.stats.usage
    if hides_names:
        reports = {node: usage.without_names() for node, usage in reports.items()}

    summary = summarize(view.map, reports, limit=MAX_NAMESPACES, unasked=unasked)
    document = namespaces_document(summary)
    if hides_names:
        document["names_hidden"] = True

    # Unlike `_json`, this escapes all but ASCII, because a namespace's name may not be valid UTF-8.
    return json.dumps(document).encode()


def _finding_fields(finding: Finding) -> dict[str, Any]:
    """Return the JSON fields for one health problem."""
    return {
        "kind": finding.kind,
        "level": finding.level.name.lower(),
        "subject": finding.subject,
        "subjects": finding.subjects,
        "who": finding.who,
        "text": finding.text,
        "advice": finding.advice,
    }


def _machine_fields(machine: Machine) -> dict[str, Any]:
    nodes = [member.id for member in machine.members]
    return {"name": machine.name, "host": machine.host, "zone": machine.zone, "nodes": nodes}


def _node_fields(view: View, member: Member) -> dict[str, Any]:
    """Return the JSON fields for one member, from the tier map and from the member's status."""
    status = view.statuses.get(member.id)
    backfill = view.backfill(member.id)

    has_answered: bool | None = status is not None
    if status is None and member.id in view.unasked:
        has_answered = None  # Unknown, because the member has not been polled yet.

    return {
        "id": member.id,
        "address": member.address,
        "host": member.host,
        "zone": member.zone,
        "release": str(member.release) if member.release else None,
        "state": str(member.state),
        "reason": member.reason,
        "answers": has_answered,
        "serving": status is not None and status.serving,
        "serving_reason": status.serving_reason if status else "",
        "slots_to_backfill": backfill.slots if status else None,
        "backfill": backfill.text,
        "tiers": [
            _tier_fields(record, view.tier(member.id, record.tier)) for record in member.tiers
        ],
    }


def _tier_fields(record: TierRecord, report: TierReport) -> dict[str, Any]:
    """Return the JSON fields for one tier. Its figures are None if its node has not reported it."""
    fields: dict[str, Any] = {
        "tier": str(record.tier),
        "state": str(record.state),
        "generation": record.generation,
        "suspect": record.suspect,
        "reason": record.why,
        "note": report.note,
    }

    is_reported = bool(report.tier)  # A missing report is an empty one, without a tier's name.
    for name in TIER_FIGURES:
        fields[name] = getattr(report, name) if is_reported else None
    return fields


def _json(document: object) -> str:
    return json.dumps(document, ensure_ascii=False, separators=(",", ":"))
