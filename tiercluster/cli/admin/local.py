"""`tiercluster status --local` and `tiercluster doctor --local`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import click

from tiercluster import Client
from tiercluster.cli.clients import open_client
from tiercluster.cli.exit_codes import print_note
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import deadline_flag, json_flag, reach_cache
from tiercluster.cli.rendering import print_json
from tiercluster.client.setup import api_of, runner_of
from tiercluster.common.units import short_size
from tiercluster.embedded.embedded_store import EmbeddedStore, Usage
from tiercluster.errors import TierclusterError
from tiercluster.operations.steps import Procedure

from .copies import describe_copies
from .diagnoses import FAIL, OK, WARN, Diagnosis, report

Run = Callable[[Procedure[Any]], Any]


@click.command()
@deadline_flag
@reach_cache
@json_flag
@click.pass_context
def status(ctx: click.Context, timeout: float, as_json: bool) -> None:
    """Show the number of entries in a local cache, its size and its limit.

    \b
    Example:
      tiercluster status --local
    """
    with _open_store(ctx, timeout) as (store, run):
        usage: Usage = run(store.usage())
    if as_json:
        print_json({"directory": store.location, **usage._asdict()})
    else:
        click.echo(f"local cache in {store.location}")
        click.echo(f"size: {_describe_space(usage)}")
        click.echo(f"entries: {usage.entries:,}")
        click.echo(f"files of large values: {usage.files:,}")
        click.echo(describe_copies(usage.copies, usage.copies_bytes))
        click.echo(f"processes, including this one: {usage.processes}")

    damaged_copy = store.damaged_copy()
    if damaged_copy:
        print_note(
            f"note: a damaged database was set aside; to free its space, remove {damaged_copy}"
        )


@click.command()
@deadline_flag
@reach_cache
@json_flag
@click.pass_context
def doctor(ctx: click.Context, timeout: float, as_json: bool) -> None:
    """Check a local cache: its directory, its whole database and the free space.

    Damaged values are removed. If the database's structure is damaged, it is set aside, and the
    cache starts empty. Exits with code 1 if the cache cannot be used.

    \b
    Example:
      tiercluster doctor --local
    """
    ctx.exit(report(_diagnose(ctx, timeout), as_json=as_json))


def _diagnose(ctx: click.Context, timeout_s: float) -> Iterator[Diagnosis]:
    """Verify the local cache, and yield the result of each check."""
    try:
        with _open_store(ctx, timeout_s) as (store, run):
            damaged: int = run(store.verify())
            usage: Usage = run(store.usage())
    except TierclusterError as error:
        yield Diagnosis(FAIL, "cache", str(error), "fix this, or nothing will be cached")
        return

    yield Diagnosis(OK, "directory", f"{store.location} is usable")
    yield Diagnosis(OK, "database", f"intact; entries: {usage.entries:,}")
    if damaged:
        advice = (
            "these values are cache misses until they are written again; if this recurs, check "
            "the disk"
        )
        yield Diagnosis(WARN, "values", f"damaged and removed: {damaged:,}", advice)

    available_bytes = usage.used_bytes + usage.free_disk_bytes
    if available_bytes < usage.limit_bytes:
        advice = (
            "free some disk space, or the cache will evict values before it reaches its size limit"
        )
        yield Diagnosis(WARN, "space", _describe_space(usage), advice)
    else:
        yield Diagnosis(OK, "space", _describe_space(usage))

    damaged_copy = store.damaged_copy()
    if damaged_copy:
        advice = f"to free its space, remove {damaged_copy}"
        yield Diagnosis(WARN, "leftovers", "a damaged database was set aside", advice)


def _describe_space(usage: Usage) -> str:
    used = f"{short_size(usage.used_bytes)} of {short_size(usage.limit_bytes)}"
    return f"{used}, with {short_size(usage.free_disk_bytes)} free on the disk"


@contextmanager
def _open_store(ctx: click.Context, timeout_s: float) -> Iterator[tuple[EmbeddedStore, Run]]:
    """Open the local cache, and yield its store with a function that runs store operations."""
    with open_client(invocation_of(ctx), "", timeout_s) as client:
        assert isinstance(client, Client)
        store = api_of(client).store
        assert isinstance(store, EmbeddedStore)
        yield store, runner_of(client)
