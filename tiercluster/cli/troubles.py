"""Describes a tier's problems and their remedies for the operator. Pure.

Each `Runbook` is a heading of docs/operations.md; alert rules lead there, too.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum

from tiercluster.tiermap import Member, NodeState, TierRecord, TierRef, TierState
from tiercluster.units import short_size

from .cluster_view import Said, View, state_of, told_of


class Runbook(StrEnum):
    """Where docs/operations.md says more. These headings never change."""

    TIER_DOWN = "a-tier-is-down"
    DRAIN = "a-drain-does-not-end"
    NODE_SILENT = "a-node-does-not-answer"
    NOT_SERVING = "a-node-serves-no-keys"
    COPIES = "slots-lack-copies"
    VOTER = "a-dead-voter"
    NO_QUORUM = "no-quorum"
    DISK_FULL = "disk-full"
    SLOW_DISK = "a-slow-disk"
    SIZES = "how-many-nodes-what-sizes"
    CLOCK = "a-clock-is-wrong"
    DIGESTS = "members-disagree"


def new_voter_for(node: str) -> str:
    """Advice for a voter that will not come back."""
    return f"`tiercluster voter replace {node} NODE`, or `voter remove {node}`"


@dataclass(frozen=True, slots=True)
class Trouble:
    ref: str
    text: str
    advice: str
    see: Runbook = Runbook.TIER_DOWN
    is_grave: bool = False


# The meaning of each failure kind that a node reports, and the advice for it.
_CAUSES = {
    "io_error": ("I/O errors", "look at `dmesg` and replace the disk if it is broken"),
    "no_space": ("its disk is full", "free space below DATA/cold, or give it a smaller size"),
    "read_only": ("its disk is read-only", "check `dmesg` and the owner of DATA/cold"),
    "gone": ("DATA/cold is not there", "mount its disk again, or make the directory"),
    "corrupt": ("it returns wrong data", "replace the disk or memory: it cannot be trusted"),
    "timeout": ("it answers too late", "see what else uses the disk (`iostat -x 1`)"),
    "dead": ("its process died", "see why in the node's log: cold_process_died"),
    "slow": ("it is much slower than its peers", "see what else uses the disk (`iostat -x 1`)"),
}
_PAGES = {"no_space": Runbook.DISK_FULL, "timeout": Runbook.SLOW_DISK, "slow": Runbook.SLOW_DISK}


def of_tiers(view: View) -> Iterator[Trouble]:
    """The troubles of all tiers on nodes that are UP."""
    for member in view.map.members:
        if member.state is NodeState.UP:
            for record in member.tiers:
                found = _trouble(member, record, told_of(view.said.get(member.id, {}), record))
                if found is not None:
                    yield found


def _trouble(member: Member, record: TierRecord, said: Said) -> Trouble | None:
    ref, state = str(TierRef(member.id, record.tier)), state_of(member, record)
    cause, advice, see = _cause(record)
    if record.suspect:
        text = f"suspect: it fails ({cause}), and stays in use because too little would be left"
        return Trouble(ref, text, f"{advice}; add capacity", see)
    match state:
        case TierState.DOWN if said.get("latched"):
            text = f"DOWN: {cause}; it relapsed so often that it is no longer probed"
            return Trouble(ref, text, f"{advice}, then `tiercluster tier restore {ref}`", see, True)
        case TierState.DOWN:
            text = f"DOWN: {cause}; it comes back by itself once it works"
            return Trouble(ref, text, advice, see, True)
        case TierState.RECOVERING:
            return Trouble(ref, "RECOVERING: probes succeed", "wait a few seconds", see)
        case TierState.DRAINING:
            return Trouble(
                ref, "DRAINING", "wait until the other nodes are complete", Runbook.DRAIN
            )
        case TierState.DRAINED:
            advice = f"`tiercluster tier restore {ref}` puts it back; `tier why` says who did it"
            return Trouble(ref, "DRAINED on purpose", advice, Runbook.DRAIN)
        case TierState.UP:
            return _restricted(ref, said)


def _restricted(ref: str, said: Said) -> Trouble | None:
    """A tier in service, but not as it was configured."""
    match said.get("note"):
        case "shrunk":
            size = short_size(int(said.get("capacity_bytes", 0)))
            text = f"UP, but shrunk to {size}: there is no space for more"
            return Trouble(ref, text, _CAUSES["no_space"][1], Runbook.DISK_FULL)
        case "read-only":
            return Trouble(ref, "UP, but its disk is read-only", _CAUSES["read_only"][1])
        case _:
            return None


def _cause(record: TierRecord) -> tuple[str, str, Runbook]:
    evidence = dict(record.evidence)
    said = f"{evidence.get('kind', '')} {record.reason}"  # the guard's refusal hides the reason
    word = next((word for word in _CAUSES if word in said), "")
    cause, advice = _CAUSES.get(word, (record.reason or "no reason given", "look at its log"))
    detail = evidence.get("detail")
    return cause + (f", {detail}" if detail else ""), advice, _PAGES.get(word, Runbook.TIER_DOWN)
