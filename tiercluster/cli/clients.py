"""Opens a command's client, of a cluster or of a local cache.

Unlike `connections`, this imports nothing of a cluster, so commands with --local start quickly.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path

from tiercluster import Client, local
from tiercluster.embedded.store import EmbeddedStore

from .exit_codes import Code, Stop
from .invocation import ClientLike, Invocation


def open_client(
    invocation: Invocation, namespace: str, timeout_s: float
) -> AbstractContextManager[ClientLike]:
    """Open a client; it closes at the end of the block."""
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


def find_local(given: Path | None, *, creates: bool) -> Path:
    """Return the directory that --local means. Unless the command ``creates`` a cache, it stops if
    there is none, because the path is probably mistyped."""
    directory = EmbeddedStore.of(given).directory
    if not creates and not os.path.lexists(directory.name):
        advice = "pass the directory that was given to tiercluster.local(), as in --local DIR"
        why = directory.foreign_cache() or advice
        raise Stop(Code.NOT_FOUND, f"no local cache found in {directory.parent}: {why}")
    return directory.parent
