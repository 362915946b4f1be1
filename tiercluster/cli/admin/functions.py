"""`tiercluster functions`: what cached functions store, and how much time they save."""

from __future__ import annotations

from dataclasses import asdict

import click

from tiercluster import Client
from tiercluster.cli.connections import not_found, open_client
from tiercluster.cli.exit_codes import print_note
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import deadline_flag, json_flag, reach_cluster
from tiercluster.cli.rendering import print_json, print_table
from tiercluster.client.setup import api_of, runner_of
from tiercluster.memoize import catalog
from tiercluster.memoize.reports import FUNCTION_HEADINGS, RESULT_HEADINGS, cells, visible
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
@reach_cluster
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
        run = runner_of(client)
        found, _ = run(catalog.functions(api_of(client), everywhere=namespace is None))
        found = found if name is None else named(name, found)
        if prune:
            count = sum(
                run(one.catalog.prune(one.current))
                for one in found
                if one.stored or not one.stats.uncached
            )
            if as_json:
                print_json({"deleted": count})
            print_note(f"results of earlier code deleted: {count}")
        elif name is None:
            _print_functions(found, as_json)
        else:
            _print_results(found, as_json)


def named(name: str, listed: list[catalog.Listed]) -> list[catalog.Listed]:
    if found := [one for one in listed if catalog.is_named(one.stats.name, name)]:
        return found
    raise not_found("function", name, (visible(one.stats.name) for one in listed))


def _print_functions(found: list[catalog.Listed], as_json: bool) -> None:
    if as_json:
        print_json({"functions": [asdict(one.stats) for one in found]})
        return
    rows = [(visible(one.stats.namespace) or DEFAULT, *cells(one.stats)) for one in found]
    print_table(("namespace", *FUNCTION_HEADINGS), rows)


def _print_results(found: list[catalog.Listed], as_json: bool) -> None:
    rows = [
        (one.stats, row) for one in found for row in catalog.results_of(one.stored, one.current)
    ]
    if as_json:
        listed = [{"namespace": of.namespace, "function": of.name, **asdict(r)} for of, r in rows]
        print_json({"results": listed})
        return
    print_table(("function", *RESULT_HEADINGS), [(visible(of.name), *cells(r)) for of, r in rows])
