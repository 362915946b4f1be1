"""`tiercluster clear`: deletes a function's results, a namespace or all, and frees the space."""

from __future__ import annotations

import sys
from functools import partial

import click
from click.core import ParameterSource

from tiercluster import Client
from tiercluster.cli.clients import open_client
from tiercluster.cli.exit_codes import Code, Stop, print_note
from tiercluster.cli.invocation import Invocation, invocation_of
from tiercluster.cli.options import Seconds, json_flag, reach_cache, yes_flag
from tiercluster.cli.progress import progress_bar
from tiercluster.cli.rendering import print_json
from tiercluster.client.setup import api_of, runner_of
from tiercluster.common.clock import monotonic
from tiercluster.common.units import short_size
from tiercluster.memoize.catalog.clearing import clear_results, delete_namespace
from tiercluster.memoize.catalog.entries import api_for
from tiercluster.memoize.catalog.listings import ListedFunction
from tiercluster.memoize.catalog.reports import escape_unprintable
from tiercluster.operations.selectors import EVERYTHING
from tiercluster.procedures import scans
from tiercluster.values.labels import DEFAULT

from .copies import open_copies
from .functions import create_listing, select_by_name

CALL_S = 10.0


@click.command()
@click.argument("name", required=False)
@click.option(
    "--namespace",
    envvar="TIERCLUSTER_NAMESPACE",
    metavar="NAME",
    help=(
        "Clear this namespace. If you also name a function, clear only its results in this "
        f'namespace. "{DEFAULT}" means the keys without a namespace. [env: TIERCLUSTER_NAMESPACE]'
    ),
)
@click.option("--all", "everything", is_flag=True, help="Clear every namespace.")
@click.option(
    "--copies",
    is_flag=True,
    help="Remove only this machine's copies of a cluster's large values. No result is lost.",
)
@yes_flag
@click.option(
    "--timeout",
    type=Seconds(min=0),
    default=300.0,
    show_default=True,
    metavar="S",
    help=(
        "Seconds to wait for the disk space to be freed. After that, this command exits with "
        "code 5."
    ),
)
@reach_cache
@json_flag
@click.pass_context
def clear(
    ctx: click.Context,
    name: str | None,
    namespace: str | None,
    everything: bool,
    copies: bool,
    yes: bool,
    timeout: float,
    as_json: bool,
) -> None:
    """Delete the results of the function NAME, a namespace, or everything.

    The command waits until the disk space is free.

    NAME is a name that `tiercluster functions` lists. If the function has a custom key, the command
    fails while some entries are unreachable because of an outage. On a cluster, the command asks
    for confirmation first. Locks stay until they expire, because running programs rely on them.

    \b
    Example:
      tiercluster clear report --local
      tiercluster clear --namespace experiments --yes
      tiercluster clear --all --local
      tiercluster clear --copies
    """
    has_namespace_flag = ctx.get_parameter_source("namespace") is ParameterSource.COMMANDLINE
    if copies:
        if name is not None or everything or has_namespace_flag:
            raise click.UsageError(
                "--copies cannot be combined with a function's NAME, --namespace or --all"
            )
        _clear_copies(invocation_of(ctx), as_json=as_json)
        return

    if everything and (name is not None or namespace is not None):
        raise click.UsageError(
            "--all cannot be combined with a function's NAME, --namespace or TIERCLUSTER_NAMESPACE"
        )
    if name is None and not (everything or has_namespace_flag):
        raise click.UsageError("say what to clear: a function's NAME, --namespace NAME, or --all")
    if namespace == "":  # as from an unset variable
        raise click.UsageError(
            f'--namespace must not be empty: for the keys without a namespace, pass "{DEFAULT}"'
        )

    invocation = invocation_of(ctx)

    def confirm(description: str) -> None:
        if not yes and invocation.local is None and sys.stdin.isatty():
            click.confirm(f"Clear {description} at {invocation.cluster}?", abort=True, err=True)

    if namespace is None or (has_namespace_flag and namespace == DEFAULT):
        client_namespace = ""
    else:
        client_namespace = namespace

    with open_client(invocation, client_namespace, CALL_S) as client:
        assert isinstance(client, Client)
        if name is not None:
            function = _find_function(client, name, everywhere=namespace is None)
            confirm(f"the results of {_describe_function(function)}")
            delete = partial(_clear_function, client, function)
        elif everything:
            confirm("all namespaces")
            delete = partial(_clear_all, client)
        else:
            confirm(f"the namespace {namespace!r}")
            delete = partial(_clear_namespace, client, api_of(client).space.name)

        with progress_bar() as bar:
            count = delete(bar.counter("deleting"))
        if as_json:
            print_json({"deleted": count})
        print_note(f"entries deleted: {count:,}")

        with progress_bar() as bar:
            bar.show_fraction("freeing the space", 0)
            _free_space(client, timeout)


def _clear_copies(invocation: Invocation, *, as_json: bool) -> None:
    number = 0
    size_bytes = 0
    with open_copies(invocation) as store:
        if store is not None:
            number, size_bytes = store.remove()

    if as_json:
        print_json({"deleted": number})
    print_note(f"copies deleted: {number:,}, which took {short_size(size_bytes)}")


def _find_function(client: Client, name: str, *, everywhere: bool) -> ListedFunction:
    """Return the cached function with this name, or raise Stop unless there is exactly one."""
    run = runner_of(client)
    with progress_bar() as bar:
        listing = create_listing(client, bar, everywhere=everywhere)
        matches = select_by_name(name, run(listing.names()))

    if len(matches) > 1:
        choices = ", ".join(_describe_function(function) for function in matches)
        raise Stop(
            Code.USAGE,
            f"{name} matches several functions ({choices}): give the full name or --namespace",
        )
    return matches[0]


def _describe_function(function: ListedFunction) -> str:
    namespace = escape_unprintable(function.namespace) or DEFAULT
    return f"{escape_unprintable(function.name)} in {namespace}"


def _clear_function(client: Client, function: ListedFunction, on_keys: scans.OnKeys) -> int:
    return int(runner_of(client)(clear_results(function.catalog, on_keys)))


def _clear_namespace(client: Client, namespace: bytes, on_keys: scans.OnKeys) -> int:
    """Delete a namespace's keys, its records of cached functions, and its tag tokens.

    A tag token is the entry that holds a tag's current random value, which changes when the tag is
    invalidated. Tokens last for decades, so they would otherwise remain.
    """
    run = runner_of(client)
    api = api_for(api_of(client), namespace)
    count: int = run(delete_namespace(api, on_keys))

    tags_api = api_for(api, api.space.tags().name)
    run(scans.delete_prefix(tags_api, "", on_keys))
    return count


def _clear_all(client: Client, on_keys: scans.OnKeys) -> int:
    return int(runner_of(client)(scans.delete_selected(api_of(client), EVERYTHING, on_keys)))


def _free_space(client: Client, timeout_s: float) -> None:
    """Wait until the nodes have freed the disk space of deleted entries, or raise Stop."""
    if api_of(client).store.directory is not None:  # a local cache frees the space at once
        return
    from tiercluster.cluster.scans import free_space  # noqa: PLC0415 - not for --local

    run = runner_of(client)
    busy_nodes = run(free_space(monotonic() + timeout_s))
    if busy_nodes:
        raise Stop(
            Code.TIMED_OUT,
            "the entries are deleted, but their disk space has not been freed yet on "
            f"{', '.join(busy_nodes)}. A node frees that space when it needs it. To check for a "
            "failed disk, run `tiercluster status`",
        )
