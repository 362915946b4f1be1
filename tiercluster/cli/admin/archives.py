"""`tiercluster export` and `tiercluster import`: move values between caches in an archive."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict

import click

from tiercluster import Client
from tiercluster.cli.clients import open_client
from tiercluster.cli.exit_codes import Code, Stop, print_note
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import Location, deadline_flag, json_flag, not_empty, reach_cache
from tiercluster.cli.progress import progress_bar
from tiercluster.cli.rendering import print_json
from tiercluster.client.archives import container
from tiercluster.client.archives.exports import export_archive
from tiercluster.client.archives.imports import Imported, Importer
from tiercluster.client.archives.remote import is_url
from tiercluster.common.units import short_size
from tiercluster.common.urls import redact
from tiercluster.memoize.catalog.reports import escape_unprintable
from tiercluster.values.labels import DEFAULT
from tiercluster.values.signed import VARIABLE


def _file(ctx: click.Context, param: click.Parameter, text: str) -> str:
    if text == "-":
        raise click.BadParameter("an archive cannot go through a pipe: name a file.")
    return text if is_url(text) else str(Location(readable=False).convert(text, param, ctx))


file_argument = click.argument("file", callback=_file)


@click.command()
@file_argument
@click.option(
    "--function",
    "functions",
    type=not_empty,
    multiple=True,
    metavar="NAME",
    help="Only the results of this cached function. Repeatable.",
)
@click.option(
    "--key", "keys", type=not_empty, multiple=True, metavar="KEY", help="Only this key. Repeatable."
)
@click.option(
    "--namespace",
    "namespaces",
    multiple=True,
    metavar="NAME",
    help="Only this namespace, instead of all. Repeatable. [env: TIERCLUSTER_NAMESPACE]",
)
@deadline_flag
@reach_cache
@json_flag
@click.pass_context
def export(
    ctx: click.Context,
    file: str,
    functions: tuple[str, ...],
    keys: tuple[str, ...],
    namespaces: tuple[str, ...],
    timeout: float,
    as_json: bool,
) -> None:
    """Write the cache's values to one FILE, for `tiercluster import`.

    The archive has their TTLs, costs and tags, and the records of cached functions. The cache may
    be in use. FILE is replaced only once the archive is complete, and only if it is an archive
    itself. One that has values is not replaced by an empty one.

    FILE may be an fsspec URL, such as s3://bucket/results.zip.

    \b
    Example:
      tiercluster export results.zip
    """
    with (
        open_client(invocation_of(ctx), _own_namespace(), timeout) as client,
        progress_bar() as bar,
    ):
        assert isinstance(client, Client)
        with _as_usage_error():
            done = export_archive(
                client,
                file,
                functions=functions,
                namespaces=namespaces,
                keys=keys,
                progress=bar.show_fraction,
            )
    if as_json:
        print_json(asdict(done))
    size = short_size(done.size_bytes)
    print_note(f"values exported to {redact(file)}: {done.values:,} ({size})")
    if done.signed_pickles:
        print_note(
            f"signed pickles among them: {done.signed_pickles:,}. Their secret is not in the "
            f"archive: another user or machine needs the same {VARIABLE}, or --trust-pickles"
        )
    for gap in done.gaps:
        print_note(f"warning: {gap}")


@click.command("import")
@file_argument
@click.option(
    "--into", metavar="NAME", help="Put the values into this namespace, instead of their own."
)
@click.option(
    "--trust-pickles",
    is_flag=True,
    help="Also import pickles that none of your secrets has signed. Whoever could write to the "
    "archive, or to the cache that it came from, can then run code in their readers.",
)
@deadline_flag
@reach_cache
@json_flag
@click.pass_context
def import_(
    ctx: click.Context,
    file: str,
    into: str | None,
    trust_pickles: bool,
    timeout: float,
    as_json: bool,
) -> None:
    """Add the values in a FILE of `tiercluster export` to the cache.

    No value that is there is replaced, but an import can bring back what was deleted or invalidated
    since the export. A damaged archive is refused before anything is written. With --local, the
    cache is created if there is none.

    Exits with 1 if values were left out for lack of room or as untrusted pickles, and with 6 if for
    lack of rights. The others are imported all the same.

    FILE may be an fsspec URL, such as s3://bucket/results.zip.

    \b
    Example:
      tiercluster import results.zip
    """
    with (
        progress_bar() as bar,
        container.open_archive(file, bar.show_fraction) as archive,
        open_client(invocation_of(ctx, creates=True), "", timeout) as client,
    ):
        assert isinstance(client, Client)
        with _as_usage_error():
            importer = Importer(
                client, archive, into=into, trust_pickles=trust_pickles, progress=bar.show_fraction
            )
        done = importer.run()
    if as_json:
        print_json({**asdict(done), "refused": done.refused})
    _print_counts(done)
    if done.refused:
        code = Code.REFUSED if done.denied else Code.FAILED
        raise Stop(code, f"values left out: {done.refused:,}; " + "; ".join(done.reasons))


def _print_counts(done: Imported) -> None:
    counts = f"imported: {done.imported:,}, already there: {done.present:,}"
    counts += f", expired: {done.expired:,}, refused: {done.refused:,}"
    if done.refused:
        counts += f" (untrusted pickles: {done.untrusted:,}, no room: {done.no_room:,}"
        counts += f", no right: {done.denied:,})"
    print_note(counts)
    if any(done.namespaces):
        namespaces = [escape_unprintable(name) or DEFAULT for name in done.namespaces]
        print_note(f"namespaces: {', '.join(namespaces)}")
    if done.namespaces and (own := _own_namespace()) and own not in done.namespaces:
        print_note(f"none went into your namespace {own}: for that, pass --into {own}")


def _own_namespace() -> str:
    return os.environ.get("TIERCLUSTER_NAMESPACE", "")


@contextmanager
def _as_usage_error() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise Stop(Code.USAGE, str(error)) from error
