"""Whether a node's workers still run, for /healthz and systemd."""

from __future__ import annotations

from dataclasses import dataclass

from tiercluster.node.monitoring.node_view import NodeView

HUNG_S = 15.0  # a worker that is stuck for this long will not recover


@dataclass(frozen=True, slots=True)
class Life:
    """The latest sign of life from a node's workers.

    Attributes:
        turned_at: A monotonic time since which every worker has run its loop at least once.
        status: One line for `systemctl status`.
    """

    turned_at: float
    status: str

    @classmethod
    def of(cls, view: NodeView, control_at: float, shard_at: float, is_stopping: bool) -> Life:
        """Combine the last activity of the control thread and of the shard thread.

        Args:
            view: This node's state.
            control_at: When the control worker last ran its loop.
            shard_at: When the shard last reported, which it does with every heartbeat.
            is_stopping: The node is stopping. The shard stops first, and so is ignored.
        """
        state = "serving" if view.serving else f"not serving keys: {view.serving_reason}"
        status = f"{state} (map version {view.map.version})"

        if is_stopping:
            return cls(control_at, f"stopping: {status}")
        return cls(min(control_at, shard_at), status)

    def is_alive(self, now: float) -> bool:
        return now - self.turned_at < HUNG_S
