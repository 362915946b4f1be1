"""Opens a command's client, of a cluster or of a local cache.

Unlike `connections`, this imports nothing of a cluster, so commands with --local start quickly.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial

from tiercluster import Client, local

from .exit_codes import Code, Stop
from .invocation import ClientLike, Invocation


def open_client(
    invocation: Invocation, namespace: str, timeout_s: float
) -> AbstractContextManager[ClientLike]:
    """Open a client of the cluster or local cache that the flags name, for a ``with`` block.

    Args:
        invocation: The command's connection settings.
        namespace: The namespace of the client's keys; empty for the default namespace.
        timeout_s: The timeout of each call.

    Raises:
        Stop: The namespace is invalid, or the credentials cannot be read.
    """
    if invocation.make_client is not None:
        return invocation.make_client(invocation, namespace, timeout_s)
    return _client(invocation, namespace, timeout_s)


@contextmanager
def _client(invocation: Invocation, namespace: str, timeout_s: float) -> Iterator[ClientLike]:
    connect = (
        partial(
            Client, invocation.addresses, credentials=invocation.credentials, proxy=invocation.proxy
        )
        if invocation.local is None
        else partial(local, invocation.local, on_error="raise")
    )
    try:
        client = connect(namespace=namespace, timeout=timeout_s)
    except ValueError as error:  # invalid namespace or unreadable keys
        raise Stop(Code.USAGE, str(error)) from error
    try:
        yield client
    finally:
        client.close()
