"""The blocking client for operators: tier map, decisions, status, faults and probes."""

from __future__ import annotations

import math
import os
from collections.abc import Iterable
from typing import Any

from tiercluster.cluster.net.curve_keys import CurveKeys, load_client_keys
from tiercluster.cluster.protocol.last_copies import refuse_loss
from tiercluster.cluster.protocol.messages import (
    Decided,
    Fault,
    Fields,
    Kind,
    Probe,
    Propose,
    Result,
    StatusQuery,
    TopKeysQuery,
    UsageQuery,
)
from tiercluster.cluster.protocol.node_status import NodeStatus, decode_status
from tiercluster.cluster.protocol.usage import NodeUsage, decode_usage
from tiercluster.cluster.seeds import seeds_of
from tiercluster.cluster.session.operations import MapOp, NodeOp
from tiercluster.cluster.session.session import Pool
from tiercluster.common.clock import monotonic
from tiercluster.common.units import Duration, duration_argument
from tiercluster.errors import DeadlineExceeded, NoQuorum, Refused, Unavailable, UnknownRef
from tiercluster.operations.operations import Operation
from tiercluster.operations.options import check_timeout
from tiercluster.operations.steps import Step, run
from tiercluster.tiermap import (
    Command,
    Event,
    Member,
    NodeState,
    OutcomeCode,
    RecoverVoters,
    TierMap,
    encode_command,
)

from .cluster import fetch_events, report_of

STATUS_TIMEOUT_S = 1.0
MAP_KEPT_S = 1.0  # how long `status_of` reuses a map, so that it does not fetch one per member
MAX_MEMBERS_TRIED = 5  # for one proposal


class Admin:
    """A blocking client for administrative calls, safe to share between threads.

    Unless noted otherwise, calls raise `Unavailable` or `DeadlineExceeded` if no node answers.

    Args:
        nodes: Addresses of one or more nodes, as for `Client`.
        timeout: The time allowed for one call.
        credentials: As for `Client`. Calls that change the cluster require the operator's.
        proxy: A SOCKS5 proxy, as for `Client`.
    """

    _kept: tuple[float, TierMap] = (-math.inf, TierMap())  # the last map fetched, and when

    def __init__(
        self,
        nodes: str | Iterable[str],
        timeout: Duration = 2.0,
        credentials: str | os.PathLike[str] | CurveKeys | None = None,
        proxy: str | None = None,
    ) -> None:
        if isinstance(credentials, CurveKeys):
            curve: CurveKeys | None = credentials
        else:
            curve = load_client_keys(credentials) if credentials else None
        self._timeout = check_timeout(timeout)
        self._pool = Pool(seeds_of(nodes, proxy), curve)

    def close(self) -> None:
        """Close all connections."""
        self._pool.close()

    def __enter__(self) -> Admin:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def hello(self) -> TierMap:
        """Fetch the current tier map from any node."""
        return self._fetch_map()[0]

    def _fetch_map(self) -> tuple[TierMap, str]:
        """Return the current tier map, and the id of the member that sent it."""
        newest = MapOp()
        self._pool.call(newest, self._timeout)
        assert newest.router is not None
        self._kept = monotonic(), newest.router.tier_map
        return newest.router.tier_map, newest.answered_by

    def propose(self, command: Command) -> Decided:
        """Propose a change to the tier map, and wait for the decision.

        Commands are idempotent, so if a node is unavailable the next one is tried.

        Args:
            command: A command from ``tiercluster.tiermap``.

        Returns:
            The outcome, with its ``code``, its ``reason`` and the ``version`` of the map.

        Raises:
            NoQuorum: The change could not be committed.
            Refused: The change is unsafe. That includes a drain or a removal without ``force`` that
                would lose the last copy of a costly value.
            UnknownRef: The command names a node or tier that does not exist.
        """
        asked = Propose(encode_command(command))
        if isinstance(command, RecoverVoters):  # no other member can do it
            return _decided(self._request(command.node, Kind.PROPOSE, asked))
        tier_map, first = self._fetch_map()
        refuse_loss(command, tier_map, self.status_of)
        until = monotonic() + self._timeout
        others = [m.id for m in tier_map.members if m.state is NodeState.UP and m.id != first]
        error: Unavailable | None = None
        # The last member is asked again: the map that removes it may arrive before its answer.
        for node in [first, *(others or [first])][:MAX_MEMBERS_TRIED]:
            left = until - monotonic()
            if left <= 0:
                break
            try:
                return _decided(self._request(node, Kind.PROPOSE, asked, left))
            except NoQuorum:
                raise
            except Unavailable as unavailable:
                error = unavailable
        raise error or DeadlineExceeded("no member reached a decision in time")

    def status_of(self, node: str) -> NodeStatus | None:
        """Fetch a node's status report.

        Args:
            node: The node's ID, or its address as it appears in the tier map.

        Returns:
            The report, or None if the node does not answer or is not in the map.
        """
        try:
            at, tier_map = self._kept
            if monotonic() > at + MAP_KEPT_S:
                tier_map = self.hello()
            member = tier_map.member(node) or _member_at(tier_map, node)
            if member is None:
                return None
            timeout = min(self._timeout, STATUS_TIMEOUT_S)
            return decode_status(self._request(member.id, Kind.STATUS, StatusQuery(), timeout))
        except (Unavailable, DeadlineExceeded):
            return None

    def usage_of(self, node: str, query: UsageQuery | TopKeysQuery) -> NodeUsage | None:
        """Fetch a node's usage by namespace, or its hottest and largest keys.

        Args:
            node: The node's ID.
            query: Which of the two reports to fetch.

        Returns:
            The report, or None if the node does not answer.

        Raises:
            Unauthorized: Keys were requested without admin credentials.
        """
        kind = Kind.USAGE if isinstance(query, UsageQuery) else Kind.TOP_KEYS
        try:
            return decode_usage(self._request(node, kind, query))
        except (Unavailable, DeadlineExceeded):
            return None

    def events(self, since: int) -> list[Event]:
        """Return recent changes of the tier map, oldest first.

        Args:
            since: Return the changes after this map version, as far as a node still retains them.
        """
        return run(fetch_events(since), self._carry_out)

    def fault(
        self, node: str, tier: str, kind: str, ms: float, rate: float, for_ms: float = 0.0
    ) -> None:
        """Inject a fault into a tier's I/O, or clear it.

        Args:
            node: The node's ID.
            tier: ``"hot"``, ``"warm"`` or ``"cold"``.
            kind: ``"eio"``, ``"enospc"``, ``"slow"``, ``"corrupt"`` or ``"hang"``; ``""`` clears
                the fault.
            ms: For ``"slow"``, the delay in milliseconds. A hang lasts as long as the fault.
            rate: The fraction of operations affected, from 0 to 1.
            for_ms: Milliseconds until the fault clears itself. With 0 it lasts until it is cleared.

        Raises:
            Refused: The node was not started with ``--allow-faults``.
            UnknownRef: The node is not in the tier map.
        """
        self._check_known(node)
        self._request(node, Kind.FAULT, Fault(tier, kind, float(ms), float(rate), float(for_ms)))

    def probe(self, node: str, tier: str) -> dict[str, Any]:
        """Probe a tier now, and return the node's report.

        Args:
            node: The node's ID.
            tier: ``"hot"``, ``"warm"`` or ``"cold"``.

        Raises:
            UnknownRef: The node is not in the tier map.
        """
        self._check_known(node)
        return report_of(self._request(node, Kind.PROBE, Probe(tier)))

    def watch(self, version: int, timeout: Duration) -> TierMap:
        """Wait for the tier map to change.

        Args:
            version: Wait for a map newer than this version.
            timeout: The maximum time to wait.

        Returns:
            The newest known map, even if the wait timed out.
        """
        until = monotonic() + duration_argument("timeout", timeout)
        tier_map = self.hello()
        if tier_map.version > version:
            return tier_map
        router = self._pool.wait_for_map(version, until)
        return router.tier_map if router else tier_map

    def _check_known(self, node: str) -> None:
        member = self.hello().member(node)
        if member is None or member.state is NodeState.LEFT:
            raise UnknownRef(f"no node {node} in the map")

    def _carry_out(self, step: Step) -> None:
        assert isinstance(step, Operation)
        self._pool.call(step, self._timeout)

    def _request(
        self, node: str, kind: Kind, fields: Fields, timeout: float | None = None
    ) -> Result:
        operation = NodeOp(kind, node, fields)
        self._pool.call(operation, timeout or self._timeout)
        assert operation.result is not None
        return operation.result


def _member_at(tier_map: TierMap, address: str) -> Member | None:
    """Return the member at an address. Members that are away may still be listed there, too."""
    there = [member for member in tier_map.members if member.address == address]
    return max(there, key=lambda m: (m.state is NodeState.UP, m.since_version), default=None)


def _decided(result: Result) -> Decided:
    assert isinstance(result, Decided)
    if result.code == OutcomeCode.REFUSED:
        raise Refused(result.reason)
    if result.code == OutcomeCode.UNKNOWN:
        raise UnknownRef(result.reason)
    return result
