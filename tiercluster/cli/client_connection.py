"""Opens the client that the data commands use."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from tiercluster import Client

from .exit_codes import Code, Stop
from .session import ClientLike, Invocation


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
