"""Opens a command's admin connection and reads the state of the cluster through it."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager

from tiercluster import Client
from tiercluster.cluster.client.admin import Admin
from tiercluster.cluster.errors import TierclusterError
from tiercluster.cluster.protocol.node_status import NodeStatus
from tiercluster.node.health.view import View
from tiercluster.tiermap import Member, NodeState, TierMap

from .exit_codes import Code, Stop
from .session import AdminLike, ClientLike, Invocation

CALL_S = 1.5  # per request: "no quorum" must be reported within two seconds
MAX_ASKING = 16  # concurrent STATUS requests


def open_admin(session: Invocation) -> AbstractContextManager[AdminLike]:
    """Open an admin connection to any reachable member; it closes at the end of the block."""
    return session.make_admin(session) if session.make_admin else _admin(session)


@contextmanager
def _admin(session: Invocation) -> Iterator[AdminLike]:
    try:
        admin = Admin(session.addresses, timeout=CALL_S, keys=session.keys)
    except ValueError as error:  # unreadable keys
        raise Stop(Code.USAGE, str(error)) from error
    try:
        yield admin
    finally:
        admin.close()


def look(session: Invocation) -> View:
    """Get the tier map from any member, and the status of every node that is UP."""
    with open_admin(session) as admin:
        return look_through(admin)


def look_through(admin: AdminLike) -> View:
    tier_map = admin.hello()
    return View(tier_map, ask_all(admin, up_members(tier_map)))


def up_members(tier_map: TierMap) -> list[Member]:
    return [m for m in tier_map.members if m.state is NodeState.UP]


def ask_all(admin: AdminLike, members: Iterable[Member]) -> dict[str, NodeStatus]:
    """Ask all members for their STATUS at once; omit those that do not answer in time."""

    def ask(member: Member) -> NodeStatus | None:
        try:
            return admin.status_of(member.address)
        except TierclusterError:
            return None

    asked = list(members)
    if not asked:
        return {}
    with ThreadPoolExecutor(min(MAX_ASKING, len(asked))) as pool:
        answers = list(pool.map(ask, asked))
    return {m.id: said for m, said in zip(asked, answers, strict=True) if said is not None}


def not_found(what: str, name: str, known: Iterable[str]) -> Stop:
    """The error for a node or tier that is not in the map."""
    names = list(known)
    close = difflib.get_close_matches(name, names, n=1)
    hint = f"did you mean {close[0]}? " if close else ""
    listed = ", ".join(names[:30]) + (", ..." if names[30:] else "") or "none"
    return Stop(Code.NOT_FOUND, f"no {what} {name}: {hint}known: {listed}")


# --- Client connection ----------------------------------------------------------------------------
# Opens the client that the data commands use.


def open_client(
    session: Invocation, namespace: str, timeout_s: float
) -> AbstractContextManager[ClientLike]:
    """Open a client of the cluster; it closes at the end of the block."""
    if session.make_client is not None:
        return session.make_client(session, namespace, timeout_s)
    return _client(session, namespace, timeout_s)


@contextmanager
def _client(session: Invocation, namespace: str, timeout_s: float) -> Iterator[ClientLike]:
    try:
        client = Client(
            session.addresses, namespace=namespace, timeout=timeout_s, keys=session.keys
        )
    except ValueError as error:  # invalid namespace or unreadable keys
        raise Stop(Code.USAGE, str(error)) from error
    try:
        yield client
    finally:
        client.close()
