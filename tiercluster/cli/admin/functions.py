"""`tiercluster functions`: what cached functions store, and how much time they save."""

from __future__ import annotations

from dataclasses import asdict

import click

from tiercluster import Client
from tiercluster.cli.clients import open_client
from tiercluster.cli.exit_codes import print_note
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import Seconds, deadline_flag, json_flag, reach_cache
from tiercluster.cli.progress import Bar, progress_bar
from tiercluster.cli.rendering import print_json, print_table
from tiercluster.cli.suggestions import not_found
from tiercluster.client.setup import api_of, runner_of
from tiercluster.memoize.catalog.listings import ListedFunction, Listing, matches_name
from tiercluster.memoize.catalog.pruning import UNUSED_S, Pruning
from tiercluster.memoize.catalog.reports import (
    FUNCTION_HEADINGS,
    RESULT_HEADINGS,
    CachedResult,
    describe_kept_changes,
    escape_unprintable,
    format_row,
    short_names,
)
from tiercluster.memoize.catalog.result_lists import list_results
from tiercluster.values.labels import DEFAULT


@click.command()
@click.argument("name", required=False)
@click.option(
    "--prune",
    is_flag=True,
    help=(
        "Delete the results of earlier versions of a function's code that have not been used for "
        "a while. The results of the most recently used version are always kept."
    ),
)
@click.option(
    "--older-than",
    type=Seconds(min=0),
    metavar="TIME",
    help=(
        "With --prune: how long a version must have been unused, such as 12h, or 0 for all "
        "earlier versions. [default: 30d]"
    ),
)
@click.option("--dry-run", is_flag=True, help="With --prune: only count what would be deleted.")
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
    older_than: float | None,
    dry_run: bool,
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
    if not prune and (dry_run or older_than is not None):
        raise click.UsageError("--older-than and --dry-run need --prune.")

    with open_client(invocation_of(ctx), namespace or "", timeout) as client:
        assert isinstance(client, Client)
        if prune:
            unused_s = UNUSED_S if older_than is None else older_than
            _prune(
                client,
                name,
                unused_s,
                is_dry=dry_run,
                everywhere=namespace is None,
                as_json=as_json,
            )
        elif name is None:
            _print_functions(client, everywhere=namespace is None, as_json=as_json)
        else:
            _print_results(client, name, everywhere=namespace is None, as_json=as_json)


def select_by_name(name: str, listed: list[ListedFunction]) -> list[ListedFunction]:
    """Return the functions that match a name, or raise Stop with the known names if none does."""
    matches = [function for function in listed if matches_name(function.name, name)]
    if not matches:
        known_names = [escape_unprintable(function.name) for function in listed]
        raise not_found("function", name, known_names)
    return matches


def create_listing(client: Client, bar: Bar, *, everywhere: bool) -> Listing:
    return Listing(api_of(client), everywhere=everywhere, on_keys=bar.counter("listing"))


def _prune(
    client: Client,
    name: str | None,
    unused_s: float,
    *,
    is_dry: bool,
    everywhere: bool,
    as_json: bool,
) -> None:
    """Delete results of old function versions, unused for ``unused_s``, and print the counts."""
    run = runner_of(client)
    with progress_bar() as bar:
        listing = create_listing(client, bar, everywhere=everywhere)
        selected = run(listing.names())
        if name is not None:
            selected = select_by_name(name, selected)

        on_keys = bar.counter("pruning")
        counts = []
        for function in selected:
            pruning = Pruning(function.api, f"{function.name}:", on_keys)
            counts.append(run(function.api.removing_copies(pruning.run(unused_s, is_dry=is_dry))))
    total = sum(counts)
    if as_json:
        print_json({"deleted": 0, "would_delete": total} if is_dry else {"deleted": total})
    for function, count in zip(selected, counts, strict=True):
        if count:
            print_note(f"{escape_unprintable(function.name)}: {count}")
    fate = "that would be deleted" if is_dry else "deleted"
    print_note(f"unused results of earlier code versions {fate}: {total}")


def _print_functions(client: Client, *, everywhere: bool, as_json: bool) -> None:
    """Print the statistics of the cached functions, in all namespaces if ``everywhere`` is set."""
    run = runner_of(client)
    with progress_bar() as bar:
        listing = create_listing(client, bar, everywhere=everywhere)
        all_stats = run(listing.stats())

    if as_json:
        print_json({"functions": [asdict(stats) for stats in all_stats]})
        return

    names = short_names(stats.name for stats in all_stats)
    rows = [
        (escape_unprintable(stats.namespace) or DEFAULT, *format_row(stats, names))
        for stats in all_stats
    ]
    print_table(("namespace", *FUNCTION_HEADINGS), rows)
    for line in describe_kept_changes(all_stats):
        click.echo(line)


def _print_results(client: Client, name: str, *, everywhere: bool, as_json: bool) -> None:
    """Print the cached results of each function that matches the name."""
    run = runner_of(client)
    results: list[tuple[ListedFunction, CachedResult]] = []
    with progress_bar() as bar:
        listing = create_listing(client, bar, everywhere=everywhere)
        matches = select_by_name(name, run(listing.names()))
        on_keys = bar.counter("reading")
        for function in matches:
            for result in run(list_results(function.catalog, on_keys=on_keys)):
                results.append((function, result))

    if as_json:
        documents = [
            {"namespace": function.namespace, "function": function.name, **asdict(result)}
            for function, result in results
        ]
        print_json({"results": documents})
        return

    names = short_names(function.name for function in matches)
    rows = [
        (escape_unprintable(names[function.name]), *format_row(result, names))
        for function, result in results
    ]
    print_table(("function", *RESULT_HEADINGS), rows)
