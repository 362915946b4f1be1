"""Opens the client through which a command uses a cluster or a local cache.

Unlike `connections`, this module imports no cluster code, so commands with --local start quickly.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, closing
from functools import partial

from tiercluster import Client, local

from .exit_codes import Code, Stop
from .invocation import Invocation


def open_client(
    invocation: Invocation, namespace: str, timeout_s: float
) -> AbstractContextManager[Client]:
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
    return closing(connect(Client, local, invocation, namespace, timeout_s))


def connect[C](
    to_cluster: Callable[..., C],
    to_directory: Callable[..., C],
    invocation: Invocation,
    namespace: str,
    timeout_s: float,
) -> C:
    """Create a client with ``to_directory`` if --local was passed, or else with ``to_cluster``."""
    if invocation.local is None:
        create = partial(
            to_cluster,
            invocation.addresses,
            credentials=invocation.credentials,
            proxy=invocation.proxy,
        )
    else:
        create = partial(to_directory, invocation.local, on_error="raise")

    try:
        return create(namespace=namespace, timeout=timeout_s)
    except ValueError as error:  # The namespace is invalid, or the credentials are unreadable.
        raise Stop(Code.USAGE, str(error)) from error
