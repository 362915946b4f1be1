"""`tiercluster functions`: what cached functions store, and how much time they save."""

from __future__ import annotations

from dataclasses import asdict

import click

from tiercluster import Client
from tiercluster.cli.clients import open_client
from tiercluster.cli.exit_codes import print_note
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import deadline_flag, json_flag, reach_cache
from tiercluster.cli.progress import Bar, progress_bar
from tiercluster.cli.rendering import print_json, print_table
from tiercluster.cli.suggestions import not_found
from tiercluster.client.setup import api_of, runner_of
from tiercluster.memoize.catalog.listings import Function, Listing, is_named
from tiercluster.memoize.catalog.reports import (
    FUNCTION_HEADINGS,
    RESULT_HEADINGS,
    CachedResult,
    cells,
    visible,
)
from tiercluster.values.labels import DEFAULT


@click.command()
@click.argument("name", required=False)
@click.option(
    "--prune",
    is_flag=True,
    help="Delete the results of earlier code: all that have other code or globals than the "
    "newest result of their function on the same version of Python.",
)
@click.option(
    "--namespace",
    envvar="TIERCLUSTER_NAMESPACE",
    metavar="NAME",
    help="Only this namespace, instead of all.",
)
@deadline_flag
@reach_cache
@json_flag
@click.pass_context
def functions(
    ctx: click.Context,
    name: str | None,
    prune: bool,
    namespace: str | None,
    timeout: float,
    as_json: bool,
) -> None:
    """List cached functions with their size, hits and time saved, largest first.

    With the NAME of a function, list its results instead, newest first. The name may be given with
    or without its module.

    \b
    Example:
      tiercluster functions
      tiercluster functions --prune
    """
    with open_client(invocation_of(ctx), namespace or "", timeout) as client:
        assert isinstance(client, Client)
        if prune:
            _prune(client, name, everywhere=namespace is None, as_json=as_json)
        elif name is None:
            _print_functions(client, everywhere=namespace is None, as_json=as_json)
        else:
            _print_results(client, name, everywhere=namespace is None, as_json=as_json)


def named(name: str, listed: list[Function]) -> list[Function]:
    if found := [function for function in listed if is_named(function.name, name)]:
        return found
    raise not_found("function", name, (visible(function.name) for function in listed))


def listing_of(client: Client, bar: Bar, *, everywhere: bool) -> Listing:
    return Listing(api_of(client), everywhere=everywhere, on_keys=bar.counter("listing"))


def _prune(client: Client, name: str | None, *, everywhere: bool, as_json: bool) -> None:
    run = runner_of(client)
    with progress_bar() as bar:
        listing = listing_of(client, bar, everywhere=everywhere)
        found = run(listing.functions())
        found = found if name is None else named(name, found)
        run(listing.find_current(found))
        on_keys = bar.counter("pruning")
        count = sum(run(function.catalog.prune(function.current, on_keys)) for function in found)
    if as_json:
        print_json({"deleted": count})
    print_note(f"results of earlier code deleted: {count}")


def _print_functions(client: Client, *, everywhere: bool, as_json: bool) -> None:
    with progress_bar() as bar:
        found = runner_of(client)(listing_of(client, bar, everywhere=everywhere).stats())
    if as_json:
        print_json({"functions": [asdict(stats) for stats in found]})
        return
    rows = [(visible(stats.namespace) or DEFAULT, *cells(stats)) for stats in found]
    print_table(("namespace", *FUNCTION_HEADINGS), rows)


def _print_results(client: Client, name: str, *, everywhere: bool, as_json: bool) -> None:
    run = runner_of(client)
    rows: list[tuple[Function, CachedResult]] = []
    with progress_bar() as bar:
        found = named(name, run(listing_of(client, bar, everywhere=everywhere).functions()))
        on_keys = bar.counter("reading")
        for function in found:
            rows += [(function, row) for row in run(function.catalog.results(on_keys=on_keys))]
    if as_json:
        listed = [{"namespace": of.namespace, "function": of.name, **asdict(r)} for of, r in rows]
        print_json({"results": listed})
        return
    print_table(("function", *RESULT_HEADINGS), [(visible(of.name), *cells(r)) for of, r in rows])
