"""What the checkers of misses see of a node's insides. Nothing here changes the node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tiercluster.tiermap import TIERS

if TYPE_CHECKING:
    from .node_model import SimNode

SPILLS = ("not_admitted", "dropped", "dropped_disk_too_slow")  # entries that memory has let go


def counters(node: SimNode) -> dict[str, int]:
    """The counters of its status."""
    return dict(_engine(node)._counters())


def uses_all_tiers(node: SimNode) -> bool:
    """Whether it writes to each of its tiers. It may stop before any map says so."""
    return len(_engine(node)._tier_health.writable) == len(TIERS)


def is_sending(node: SimNode) -> bool:
    """Whether some of its writes are not confirmed by their replicas yet."""
    return bool(_engine(node).sender.is_busy)


def _engine(node: SimNode) -> Any:
    core: Any = node.core
    return core._engine
