"""`Admin`, the blocking client with which operators inspect and change a cluster."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any, NamedTuple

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
from tiercluster.cluster.session.pool import Pool
from tiercluster.common.clock import monotonic
from tiercluster.common.credentials import credentials_or_default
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

from .cluster import decode_report, fetch_events

STATUS_TIMEOUT_S = 1.0
MAP_MAX_AGE_S = 1.0  # how long `status_of` reuses a map, so that it does not fetch one per member
MAX_MEMBERS_TRIED = 5  # for one proposal


class _FetchedMap(NamedTuple):
    """A tier map, with the ID of the node that sent it and the monotonic time of its arrival."""

    tier_map: TierMap
    sender: str
    fetched_at: float


class Admin:
    """A blocking client for administrative calls, safe to share between threads.

    Unless noted otherwise, calls raise `Unavailable` or `DeadlineExceeded` if no node answers.

    Args:
        nodes: Addresses of one or more nodes, as for `Client`.
        timeout: The time allowed for one call.
        credentials: As for `Client`. Calls that change the cluster require an operator's
            credentials.
        proxy: A SOCKS5 proxy, as for `Client`.
    """

    _last_map: _FetchedMap | None = None

    def __init__(
        self,
        nodes: str | Iterable[str],
        timeout: Duration = 2.0,
        credentials: str | os.PathLike[str] | CurveKeys | None = None,
        proxy: str | None = None,
    ) -> None:
        client_keys: CurveKeys | None = None
        if isinstance(credentials, CurveKeys):
            client_keys = credentials
        else:
            credentials_text = credentials_or_default(credentials)
            if credentials_text:
                client_keys = load_client_keys(credentials_text)

        self._timeout = check_timeout(timeout)
        self._pool = Pool(seeds_of(nodes, proxy), client_keys)

    def close(self) -> None:
        """Close all connections."""
        self._pool.close()

    def __enter__(self) -> Admin:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def hello(self) -> TierMap:
        """Fetch the current tier map from any node."""
        return self._fetch_map().tier_map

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
                would lose the last copy of a value that was expensive to compute.
            UnknownRef: The command names a node or tier that does not exist.
        """
        proposal = Propose(encode_command(command))
        if isinstance(command, RecoverVoters):  # only the node that it names can carry this out
            return _check_decision(self._request(command.node, Kind.PROPOSE, proposal))

        current = self._fetch_map()
        refuse_loss(command, current.tier_map, self.status_of)

        # Send the proposal to each node in turn, until one returns a decision or time runs out.
        nodes = _nodes_to_ask(current)
        deadline = monotonic() + self._timeout
        last_error: Unavailable | None = None
        for node in nodes:
            time_left_s = deadline - monotonic()
            if time_left_s <= 0:
                break

            try:
                reply = self._request(node, Kind.PROPOSE, proposal, timeout=time_left_s)
                return _check_decision(reply)
            except NoQuorum:
                raise  # this concerns the whole cluster, so another node would fail too
            except Unavailable as error:
                last_error = error

        raise last_error or DeadlineExceeded(
            "timed out before any node confirmed or refused the change"
        )

    def status_of(self, node: str) -> NodeStatus | None:
        """Fetch a node's status report.

        Args:
            node: The node's ID, or its address as it appears in the tier map.

        Returns:
            The report, or None if the node does not answer or is not in the map.
        """
        try:
            recent = self._last_map
            if recent is None or monotonic() > recent.fetched_at + MAP_MAX_AGE_S:
                tier_map = self.hello()
            else:
                tier_map = recent.tier_map

            member = tier_map.member(node) or _member_at(tier_map, node)
            if member is None:
                return None

            timeout = min(self._timeout, STATUS_TIMEOUT_S)
            reply = self._request(member.id, Kind.STATUS, StatusQuery(), timeout)
            return decode_status(reply)
        except Unavailable, DeadlineExceeded:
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
        except Unavailable, DeadlineExceeded:
            return None

    def events(self, since: int) -> list[Event]:
        """Return recent changes of the tier map, oldest first.

        Args:
            since: Return the changes after this map version, as far as a node still retains them.
        """
        return run(fetch_events(since), self._execute_step)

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
        self._require_member(node)
        fault = Fault(tier=tier, kind=kind, ms=float(ms), rate=float(rate), for_ms=float(for_ms))
        self._request(node, Kind.FAULT, fault)

    def probe(self, node: str, tier: str) -> dict[str, Any]:
        """Probe a tier now, and return the node's report.

        Args:
            node: The node's ID.
            tier: ``"hot"``, ``"warm"`` or ``"cold"``.

        Raises:
            UnknownRef: The node is not in the tier map.
        """
        self._require_member(node)
        return decode_report(self._request(node, Kind.PROBE, Probe(tier)))

    def watch(self, version: int, timeout: Duration) -> TierMap:
        """Wait for the tier map to change.

        Args:
            version: Wait for a map newer than this version.
            timeout: The maximum time to wait.

        Returns:
            The newest known map, even if the wait timed out.
        """
        deadline = monotonic() + duration_argument("timeout", timeout)
        tier_map = self.hello()
        if tier_map.version > version:
            return tier_map

        router = self._pool.wait_for_map(version, deadline)
        return router.tier_map if router else tier_map

    def _fetch_map(self) -> _FetchedMap:
        """Fetch the current tier map from any node, and remember it."""
        request = MapOp()
        self._pool.call(request, self._timeout)
        assert request.router is not None

        fetched = _FetchedMap(
            request.router.tier_map, sender=request.answered_by, fetched_at=monotonic()
        )
        self._last_map = fetched
        return fetched

    def _require_member(self, node: str) -> None:
        member = self.hello().member(node)
        if member is None or member.state is NodeState.LEFT:
            raise UnknownRef(f"the cluster has no node {node}")

    def _execute_step(self, step: Step) -> None:
        assert isinstance(step, Operation)
        self._pool.call(step, self._timeout)

    def _request(
        self, node: str, kind: Kind, fields: Fields, timeout: float | None = None
    ) -> Result:
        """Send a request to one particular node, and return its reply."""
        operation = NodeOp(kind, node, fields)
        self._pool.call(operation, timeout or self._timeout)
        assert operation.result is not None
        return operation.result


def _member_at(tier_map: TierMap, address: str) -> Member | None:
    """Return the member at an address. Members that are away may still be listed there, too."""

    def up_first_then_newest(member: Member) -> tuple[bool, int]:
        return member.state is NodeState.UP, member.since_version

    candidates = [member for member in tier_map.members if member.address == address]
    return max(candidates, key=up_first_then_newest, default=None)


def _nodes_to_ask(fetched: _FetchedMap) -> list[str]:
    """Return the nodes to try for a proposal, in order.

    The node that has just sent us the tier map comes first, because we know that it is reachable.
    """
    first_choice = fetched.sender
    other_nodes = [
        member.id
        for member in fetched.tier_map.members
        if member.state is NodeState.UP and member.id != first_choice
    ]
    if other_nodes:
        return [first_choice, *other_nodes][:MAX_MEMBERS_TRIED]

    # With no other node to fall back on, allow one retry. A request can fail although the node
    # is healthy: if the proposal removes the node, we may see the new map before we get the reply.
    return [first_choice, first_choice]


def _check_decision(reply: Result) -> Decided:
    """Return the decision on a proposal, or raise an error if the proposal was rejected."""
    assert isinstance(reply, Decided)
    if reply.code == OutcomeCode.REFUSED:
        raise Refused(reply.reason)
    if reply.code == OutcomeCode.UNKNOWN:
        raise UnknownRef(reply.reason)
    return reply
