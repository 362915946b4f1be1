"""Opens a command's admin connections, and reads the state of the cluster through them."""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager

from tiercluster.client.admin import Admin
from tiercluster.cluster.protocol.node_status import NodeStatus
from tiercluster.errors import TierclusterError
from tiercluster.node.monitoring.health.view import View
from tiercluster.node.workers.resources import raise_limit
from tiercluster.tiermap import Member, NodeState, TierMap

from .exit_codes import Code, Stop
from .invocation import Invocation

CALL_S = 1.5  # per request: "no quorum" must be reported within two seconds
MAX_CONCURRENT = 32  # STATUS requests: the members of a silent machine take one timeout


def open_admin(invocation: Invocation) -> AbstractContextManager[Admin]:
    """Open an admin connection to any reachable member, for a ``with`` block.

    Raises:
        Stop: The credentials cannot be read.
    """
    if invocation.make_admin is not None:
        return invocation.make_admin(invocation)
    try:
        return Admin(invocation.addresses, CALL_S, invocation.credentials, invocation.proxy)
    except ValueError as error:  # unreadable keys
        raise Stop(Code.USAGE, str(error)) from error


def fetch_view(invocation: Invocation) -> View:
    """Connect to the cluster, and return its tier map with the status of its nodes."""
    with open_admin(invocation) as admin:
        return read_view(admin)


def read_view(admin: Admin) -> View:
    """Fetch the tier map, and the status of each node that is UP or expected to return.

    Raises:
        TierclusterError: No member has supplied the tier map.
    """
    tier_map = admin.hello()
    awaited_ids = set(tier_map.awaited)
    members_to_ask = [
        member
        for member in tier_map.members
        if member.state is NodeState.UP or member.id in awaited_ids
    ]
    return View(tier_map, read_statuses(admin, members_to_ask))


def up_members(tier_map: TierMap) -> list[Member]:
    return [member for member in tier_map.members if member.state is NodeState.UP]


def read_statuses(admin: Admin, members: Iterable[Member]) -> dict[str, NodeStatus]:
    """Request the status of these members in parallel.

    Returns:
        The statuses by node ID, without the members that did not answer in time.
    """

    def status_of(member: Member) -> NodeStatus | None:
        try:
            return admin.status_of(member.id)
        except TierclusterError:
            return None

    members = list(members)
    if not members:
        return {}

    raise_limit()  # The connection to each member needs five file descriptors.
    with ThreadPoolExecutor(min(MAX_CONCURRENT, len(members))) as pool:
        statuses = list(pool.map(status_of, members))
    return {
        member.id: status
        for member, status in zip(members, statuses, strict=True)
        if status is not None
    }
