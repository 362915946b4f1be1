"""`tiercluster status`: the cluster at a glance."""

from __future__ import annotations

import click

from tiercluster.cluster.routing.ring import SLOTS
from tiercluster.node.refill_status import RefillStatus
from tiercluster.tiermap import Member
from tiercluster.units import short_size, short_time

from .admin_connection import look, open_admin
from .cluster_view import Said, View, cluster_document, hit_ratio
from .exit_codes import Code
from .options import json_flag, reach_cluster, wait_flags
from .readiness import awaited, wait_until_none
from .rendering import print_json, print_table
from .session import session_of
from .troubles import Runbook, of_tiers


@click.command()
@wait_flags
@reach_cluster
@json_flag
@click.pass_context
def status(ctx: click.Context, wait: bool, timeout: float, as_json: bool) -> None:
    """Nodes, tiers, states, sizes, hit ratios, leader, map version and quorum.

    The map comes from any member that answers, the numbers from each node that is UP. Nodes that do
    not answer show zeros; they are never an error. Without a quorum the last agreed map is shown,
    and the exit code is 3.

    With --wait it returns once the next node may be stopped or drained without loss: all members
    serve, and no slot lacks a copy. Meanwhile it prints what it is waiting for.

    \b
    Example:
      tiercluster status
      tiercluster status --wait --timeout 300    # between two nodes of a rolling restart
      tiercluster status --json | jq -r '.nodes[].tiers[] | select(.state != "UP") | .ref'
    """
    session = session_of(ctx)
    if wait:
        with open_admin(session) as admin:
            view = wait_until_none(awaited, admin, timeout)
    else:
        view = look(session)
    if as_json:
        print_json(cluster_document(view))
    else:
        click.echo(headline(view))
        found = notes(view)
        for note in found:
            click.echo(note)
        if found:
            click.echo("`tiercluster doctor` says what to do")
        click.echo()
        print_table(TIER_COLUMNS, tier_rows(view))
    if view.newest.get("quorum") is False:
        ctx.exit(Code.UNREACHABLE)


WITHOUT_QUORUM = {
    "serve": "; it still answers, but reads may be stale (on_quorum_loss is serve)",
    "read_only": "; it refuses writes, and reads may be stale (read_only)",
    "fence": "; it answers nothing until the quorum is back (fence)",
}
# With one more column they still fit into 80 characters.
TIER_COLUMNS = ("ref", "state", "#gen", "#entries", "#size", "#of", "#hit ratio")


def headline(view: View) -> str:
    """The first line of the status; it names nodes that serve no keys. A node that does not answer
    is not counted as UP: without a quorum, the map cannot record that it is down."""
    document = cluster_document(view)
    nodes = document["nodes"]
    up = sum(node["state"] == "UP" and node["id"] in view.said for node in nodes)
    present = sum(node["state"] != "LEFT" for node in nodes)
    return (
        f"cluster {document['cluster']}   map version {document['version']}   "
        f"leader {document['leader'] or 'none'}   quorum {'yes' if document['quorum'] else 'NO'}   "
        f"nodes {up}/{present} UP{_idle(view)}"
    )


def _idle(view: View) -> str:
    idle = [node for node, said in view.said.items() if not said.get("serving", True)]
    return f", {', '.join(idle)} not serving" if idle else ""


def notes(view: View) -> list[str]:
    """One line for each important fact that the table does not show."""
    found: list[str] = []
    for member in view.map.members:
        said = view.said.get(member.id)
        if member.state != "UP":
            found.append(f"{member.id} is {member.state}" + _because(member.reason))
        elif said is None:
            found.append(f"{member.id} is UP in the map and does not answer at {member.address}")
        elif not said.get("serving", True) and not member.filling:
            found.append(f"{member.id} serves no keys" + _because(said.get("serving_reason", "")))
        if member.state == "UP":
            found += copy_notes(member, said or {})
        if said and said.get("note"):
            found.append(f"{member.id}: {said['note']}")
        if said and said.get("digest_mismatches"):
            times = said["digest_mismatches"]
            found.append(f"{member.id} has found {times} times that another member's state differs")
        if said and not said.get("quorum", True):
            age = short_time(float(said.get("map_age_s", 0)))
            does = str(said.get("on_quorum_loss")) if said.get("serving", True) else ""
            meaning = WITHOUT_QUORUM.get(does, "")
            if str(said.get("serving_reason")).startswith("lease held"):
                meaning = "; it answers as before, because it still holds its serving lease"
            found.append(f"{member.id} sees no quorum; its map is {age} old{meaning}")
    tiers = [f"{one.ref} is {one.text}" for one in of_tiers(view) if one.see != Runbook.DRAIN]
    absent = [f"{node} has not joined yet: start it" for node in view.absent]
    return [*tiers, *found, *absent, *_write_ack_note(view)]


def _write_ack_note(view: View) -> list[str]:
    """Warn about nodes that acknowledge a write before its replicas have it."""
    weak = [m.id for m in view.map.members if view.said.get(m.id, {}).get("write_ack") == "owner"]
    if not weak or view.map.copies == 1:
        return []
    return [f"write_ack is owner at {', '.join(weak)}: recent writes may be lost, and "
            "older values read, when another node takes over"]  # fmt: skip


def copy_notes(member: Member, said: Said) -> list[str]:
    """Notes about the replicas that a node keeps."""
    counters = said.get("counters", {})
    found = []
    refill = RefillStatus.of(counters)
    to_come = refill.slots
    done = f"{1 - to_come / max(counters.get('slots_kept', SLOTS), to_come, 1):.0%}"
    if member.filling and said:
        found.append(f"{member.id} is syncing ({done} done) and serves no keys yet; "
                     "wait before you stop another node")  # fmt: skip
    if to_come:
        shows_progress = not (refill.waits_for or member.filling)
        found.append(f"{member.id} {refill.text}" + (f" ({done} done)" if shows_progress else ""))
    if member.apart:
        named = ", ".join(member.apart)
        found.append(f"{member.id} is not replicating the keys of {named} yet; "
                     "it retries by itself within a minute")  # fmt: skip
    if dropped := counters.get("dropped_disk_too_slow", 0):
        found.append(f"{member.id} has dropped {dropped:,} entries since it started, because its "
                     "disk was too slow")  # fmt: skip
    if excess := counters.get("index_excess_bytes", 0):
        found.append(f"{member.id} needs {short_size(excess)} more than hot and warm for the index "
                     "of its disk; raise --warm, or lower --cold")  # fmt: skip
    if stale := counters.get("copies_stale", 0):
        found.append(f"{member.id} has found {stale} copies older than the owner's entry; "
                     "this is a bug")  # fmt: skip
    return found


def _because(reason: str) -> str:
    return f": {reason}" if reason else ""


def tier_rows(view: View) -> list[tuple[object, ...]]:
    """The rows of TIER_COLUMNS; unknown numbers are dashes."""
    rows: list[tuple[object, ...]] = []
    for node in cluster_document(view)["nodes"]:
        if node["state"] == "LEFT":
            continue
        for tier in node["tiers"]:
            numbers: tuple[object, ...] = ("-",) * 4
            if node["id"] in view.said:
                numbers = (
                    tier["entries"],
                    short_size(tier["bytes"]),
                    short_size(tier["capacity_bytes"]),
                    hit_ratio(tier["hits"], tier["misses"]),
                )
            rows.append((tier["ref"], tier["state"], tier["generation"], *numbers))
    return rows
