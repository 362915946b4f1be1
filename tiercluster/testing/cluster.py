"""A real cluster for tests, with calls that break it and repair it.

The client library and the health checks take about as long to import as a node takes to start. So
they are imported only once the nodes have been launched, and the two overlap.
"""

from __future__ import annotations

import os
import secrets
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import tiercluster
from tiercluster.common.clock import monotonic
from tiercluster.common.launcher import POLL_S, WAIT_TIMEOUT_S
from tiercluster.platforms.processes import NO_NODES, RUNS_NODES

from .nodes import Nodes
from .processes import ClusterError, doomed_group, failure

if TYPE_CHECKING:
    from tiercluster import AsyncClient, Client
    from tiercluster.client.admin import Admin

TIMEOUT_S = 10.0  # of a client's call: a busy CI machine is no reason for a test to fail
# The user's TIERCLUSTER_CREDENTIALS are for another cluster.
CLIENT_DEFAULTS: dict[str, Any] = {"timeout": TIMEOUT_S, "credentials": ""}
TIERS = ("hot", "warm", "cold")


class Cluster(Nodes):
    """A cluster of real node processes on free loopback ports. Use it as a context manager.

    Entering the block starts the nodes and waits until the cluster is healthy. Leaving it kills
    them and removes their files, which also happens if this process is killed. The nodes ignore
    ``TIERCLUSTER_*`` environment variables and need no credentials.

    Args:
        nodes: The number of nodes. They are named ``n1``, ``n2`` and so on.
        flags: More arguments for each node's ``tiercluster start``, such as ``["--replicas=3"]``.
        directory: Where to put the nodes' data and logs, which are then kept. The default is a
            temporary directory.

    Raises:
        ClusterError: On entering the block, if a node does not start.
    """

    def __init__(
        self,
        nodes: int = 3,
        *,
        flags: Sequence[str] = (),
        directory: str | os.PathLike[str] | None = None,
    ) -> None:
        if not RUNS_NODES:
            raise ClusterError(NO_NODES)
        if nodes < 1:
            raise ValueError(f"a cluster needs at least one node, not {nodes}")
        if isinstance(flags, str):
            raise TypeError(f"flags must be a list, such as {flags.split()}")

        flags = ["--allow-faults", *flags]
        if any(flag.startswith("--shards") for flag in flags):
            raise ValueError("a test cluster does not support --shards: use more nodes instead")

        temporary_directory = Path(
            tempfile.gettempdir(), f"tiercluster-test-{secrets.token_hex(6)}"
        )
        super().__init__(Path(directory or temporary_directory).absolute(), nodes, flags)
        self._is_temporary = not directory
        self._is_closed = False
        self._failed_tiers: set[str] = set()
        self._cleanup = ExitStack()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} at {self.addresses}>"

    # --- lifetime -------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        try:
            self._start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _start(self) -> None:
        """Launch all nodes in a process group that dies with us, and wait until all is healthy."""
        if self.processes or self._is_closed:
            raise RuntimeError("a Cluster can be started only once: create another")

        directory_to_remove = self.directory if self._is_temporary else None
        self._group = self._cleanup.enter_context(doomed_group(directory_to_remove))
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=not self._is_temporary)

        self.launch(*self.ids)
        self._wait_until_stable(starting=self.ids)

    def close(self) -> None:
        """Kill the nodes and remove the temporary directory, as leaving the block does."""
        self._is_closed = True
        with self._cleanup:
            super().close()

    # --- connecting -----------------------------------------------------------------------------

    @property
    def addresses(self) -> str:
        """All nodes as ``"HOST:PORT,HOST:PORT"``, for `Client`, ``--cluster`` or ``LOCATION``."""
        return ",".join(map(self.address, self.ids))

    def address(self, node: str = "n1") -> str:
        """Return one node's ``HOST:PORT``."""
        return f"{self.host(node)}:{self.ports[self._require_node(node)].client}"

    def dashboard_url(self, node: str = "n1") -> str:
        """Return the URL of a node's dashboard. Its metrics are at ``/metrics`` below it."""
        return f"http://{self.host(node)}:{self.ports[self._require_node(node)].http}"

    def client(self, **options: Any) -> Client:
        """Return a new client, which the caller must close.

        Args:
            **options: Arguments of `Client`. ``timeout`` defaults to 10 seconds, and
                ``TIERCLUSTER_CREDENTIALS`` is ignored.
        """
        return tiercluster.Client(self.addresses, **(CLIENT_DEFAULTS | options))

    def async_client(self, **options: Any) -> AsyncClient:
        """Like `client`, but return an `AsyncClient`."""
        return tiercluster.AsyncClient(self.addresses, **(CLIENT_DEFAULTS | options))

    def log(self, node: str = "n1") -> str:
        """Return everything that a node has logged, as one JSON object per line."""
        if self._is_temporary or not self.processes:  # else the logs are kept
            self._check_open()
        return self.processes[self._require_node(node)].err.read_text(errors="replace")

    # --- faults ---------------------------------------------------------------------------------

    def fail_tier(self, ref: str) -> None:
        """Make every operation on a tier fail, and wait until the tier is out of service.

        Args:
            ref: The node and the tier, such as ``"n2/cold"``.

        Raises:
            ValueError: If there is no such tier, or its node is not running.
            ClusterError: If the cluster does not react in time.
        """
        self._set_fault(ref, "eio")
        self._failed_tiers.add(ref)
        self._wait_until_stable()

    def heal_tier(self, ref: str) -> None:
        """Undo `fail_tier`, and wait until the tier is back in service.

        If nothing else is broken, this also waits until all replicas are complete. Without a
        quorum the tier cannot return yet, and this does not wait for it.

        Raises:
            ValueError: If there is no such tier, or its node is not running.
            ClusterError: If the cluster does not recover in time.
        """
        self._set_fault(ref, "")
        self._failed_tiers.discard(ref)
        self._wait_until_stable()

    def kill_node(self, node: str, *more: str) -> None:
        """Kill a node with SIGKILL, and wait until the others have taken over its keys.

        If no majority is left, this waits only until the others have noticed that.

        Args:
            node: The node's name, such as ``"n2"``.
            *more: Other nodes to kill at the same moment.

        Raises:
            ValueError: If there is no such node.
            ClusterError: If the cluster does not react in time.
        """
        self._check_open()
        victims = [self._require_node(name) for name in (node, *more)]

        for victim in victims:
            self.processes[victim].kill()
            # An injected fault ends with its process.
            self._failed_tiers -= {f"{victim}/{tier}" for tier in TIERS}
        self._wait_until_stable()

    def restart_node(self, *nodes: str) -> None:
        """Start killed nodes again at their old addresses, and wait until they serve keys.

        If nothing else is broken, this also waits until all replicas are complete.

        Args:
            *nodes: The nodes' names. A node cannot start without a quorum, so name enough of them
                to restore the majority.

        Raises:
            ValueError: If there is no such node, if it is running, or if these nodes are too few.
            ClusterError: If a node does not start, or the cluster does not recover in time.
        """
        starting = sorted({self._require_node(node) for node in nodes})
        running = self._running()
        for node in starting:
            if node in running:
                raise ValueError(f"{node} is running: call kill_node({node!r}) first")

        will_have_majority = len(starting) + len(running) > len(self.ids) / 2
        if not will_have_majority:
            dead = ", ".join(repr(node) for node in self.ids if node not in running)
            raise ValueError(
                "a node can start only if more than half of the nodes will then be running: "
                f"restart the stopped nodes together, with restart_node({dead})"
            )

        self._check_open()
        self.launch(*starting)
        self._wait_until_stable(starting)

    def _check_open(self) -> None:
        if self._is_closed or not self.processes:
            raise RuntimeError("the cluster is not running: use it in a `with` block")

    def _require_node(self, node: str) -> str:
        """Return ``node`` unchanged, or raise ValueError if the cluster has no such node."""
        if node not in self.ports:
            raise ValueError(f"there is no node {node!r}; the nodes are {', '.join(self.ids)}")
        return node

    def _running(self) -> list[str]:
        return [node for node in self.ids if self.is_alive(node)]

    def _admin(self, nodes: Sequence[str]) -> Admin:
        from tiercluster.client.admin import Admin  # noqa: PLC0415 - see the top

        return Admin(map(self.address, nodes), TIMEOUT_S, credentials="")

    def _set_fault(self, ref: str, kind: str) -> None:
        """Inject a fault of this kind into the tier ``ref``. An empty kind ends the fault."""
        node, _, tier = ref.partition("/")
        if tier not in TIERS:
            raise ValueError(f"{ref!r} is not a tier: expected NODE/hot, NODE/warm or NODE/cold")

        self._check_open()
        if not self.is_alive(self._require_node(node)):
            raise ValueError(f"{node} is not running: call restart_node({node!r}) first")

        with self._admin([node]) as admin:
            admin.fault(node, tier, kind, ms=0.0, rate=1.0 if kind else 0.0)

    def _wait_until_stable(self, starting: Sequence[str] = ()) -> None:
        """Wait until the cluster has reacted to all present faults, and has no other problem.

        ``starting`` names the nodes that were just launched. Raises ClusterError if a node exits,
        or if the wait takes too long.
        """
        from .stability import Faults, pending_at  # noqa: PLC0415 - see the module's docstring

        self.wait_ready(*starting)
        running = {node: self.address(node) for node in self._running()}
        if not running:
            return

        faults = Faults.of(dead=set(self.ids) - set(running), failed=self._failed_tiers)
        deadline = monotonic() + WAIT_TIMEOUT_S
        with self._admin(list(running)) as admin:
            while True:
                problems = pending_at(admin, running, faults)
                if not problems:
                    return

                crashes = [f"{node} has exited" for node in running if not self.is_alive(node)]
                if crashes or monotonic() > deadline:
                    message = f"the cluster is not stable: {'; '.join(crashes or problems)}"
                    raise failure(message, [self.processes[node] for node in running])
                time.sleep(POLL_S)
