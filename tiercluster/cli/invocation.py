"""The context of every command: the cluster's addresses, the credentials, and how to connect.

Tests replace the connections: an invocation may carry its own functions to open them.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from .addresses import DEFAULT_CLUSTER, split_list
from .exit_codes import Code, Stop

if TYPE_CHECKING:
    from tiercluster.client.admin import Admin
    from tiercluster.client.client import Client

# The keys in click's `Context.meta` under which the connection flags leave their values.
CLUSTER_META = "tiercluster.cluster"
LOCAL_META = "tiercluster.local"
CREDENTIALS_META = "tiercluster.credentials"
PROXY_META = "tiercluster.proxy"


AdminMaker = Callable[["Invocation"], AbstractContextManager["Admin"]]
ClientMaker = Callable[["Invocation", str, float], AbstractContextManager["Client"]]


@dataclass(frozen=True, slots=True)
class Invocation:
    """The settings with which a command connects to a cluster or a local cache.

    Attributes:
        cluster: Addresses of members, separated by commas.
        credentials: The directory of the credentials, or a token that contains them.
        make_admin: Opens a fake admin connection. None except in tests.
        make_client: Opens a fake client. None except in tests.
        local: The directory that --local means, or None for a cluster.
        proxy: The URL of a SOCKS proxy to connect through.
    """

    cluster: str = DEFAULT_CLUSTER
    credentials: Path | None = field(default=None, repr=False)  # a token is a secret
    make_admin: AdminMaker | None = None
    make_client: ClientMaker | None = None
    local: Path | None = None
    proxy: str | None = None

    @property
    def addresses(self) -> tuple[str, ...]:
        """The ``HOST:PORT`` of each member that the command may connect to."""
        return split_list(self.cluster)

    def at(self, cluster: str | None, credentials: Path | None) -> Invocation:
        """Return a copy with another cluster and other credentials; None keeps the setting."""
        return replace(
            self, cluster=cluster or self.cluster, credentials=credentials or self.credentials
        )


def invocation_of(ctx: click.Context, *, creates: bool = False) -> Invocation:
    """Combine the connection flags from before and after the command's name.

    Args:
        ctx: The context of the running command.
        creates: Whether --local may name a cache that does not exist yet.

    Raises:
        click.UsageError: --local is combined with flags for a cluster.
        Stop: The local cache does not exist.
    """
    invocation = ctx.find_object(Invocation) or Invocation()

    if LOCAL_META in ctx.meta:
        if CLUSTER_META in ctx.meta or CREDENTIALS_META in ctx.meta:
            raise click.UsageError(
                "--local cannot be combined with --cluster or --credentials", ctx
            )
        directory = _find_local(ctx.meta.pop(LOCAL_META), creates=creates)
        invocation = replace(invocation, local=directory, proxy=None)
        ctx.obj = invocation  # Later calls reuse the directory instead of looking it up again.
    elif PROXY_META in ctx.meta and invocation.local is None:
        invocation = replace(invocation, proxy=ctx.meta[PROXY_META])
    return invocation.at(ctx.meta.get(CLUSTER_META), ctx.meta.get(CREDENTIALS_META))


def _find_local(given: Path | None, *, creates: bool) -> Path:
    """Return the directory that --local means: the given directory, or else the default.

    Raises:
        Stop: The directory has no cache, and ``creates`` is false. The path is probably mistyped.
    """
    from tiercluster.embedded.embedded_store import EmbeddedStore  # noqa: PLC0415 - too slow for --help

    directory = EmbeddedStore.of(given).directory
    if not creates and not os.path.lexists(directory.name):
        advice = "pass the directory that was given to tiercluster.local(), as in --local DIR"
        hint = directory.foreign_cache_warning() or advice
        raise Stop(Code.NOT_FOUND, f"no local cache found in {directory.parent}: {hint}")
    return directory.parent
