"""`tiercluster export` and `tiercluster import`: move values between caches in an archive."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict

import click

from tiercluster import Client
from tiercluster.cli.clients import open_client
from tiercluster.cli.exit_codes import Code, Stop, one_line, print_note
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


def _parse_archive_location(ctx: click.Context, param: click.Parameter, text: str) -> str:
    """Validate the FILE argument, which is a path or a URL."""
    if text == "-":
        raise click.BadParameter(
            "an archive cannot be written to or read from a pipe: name a file."
        )
    return text if is_url(text) else str(Location(readable=False).convert(text, param, ctx))


file_argument = click.argument("file", callback=_parse_archive_location)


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

    The archive includes their TTLs, costs and tags, and the records of cached functions. The cache
    may be in use during the export. An existing FILE is replaced only once the new archive is
    complete, and only if it is an archive itself. An archive that has values is never replaced by
    an empty one.

    FILE may be an fsspec URL, such as s3://bucket/results.zip.

    \b
    Example:
      tiercluster export results.zip
    """
    with (
        open_client(invocation_of(ctx), _namespace_from_env(), timeout) as client,
        progress_bar() as bar,
    ):
        assert isinstance(client, Client)
        with _as_usage_error():
            result = export_archive(
                client,
                file,
                functions=functions,
                namespaces=namespaces,
                keys=keys,
                progress=bar.show_fraction,
            )

    if as_json:
        print_json(asdict(result))
    size = short_size(result.size_bytes)
    print_note(f"values exported to {redact(file)}: {result.values:,} ({size})")
    if result.signed_pickles:
        print_note(
            f"signed pickles among them: {result.signed_pickles:,}. The secret that signed them "
            "is not in the archive, so importing them needs the same secret (in the credentials or "
            f"in {VARIABLE}), or --trust-pickles"
        )
    for gap in result.gaps:
        print_note(f"warning: {gap}")


@click.command("import")
@file_argument
@click.option(
    "--into", metavar="NAME", help="Put the values into this namespace, instead of their own."
)
@click.option(
    "--trust-pickles",
    is_flag=True,
    help=(
        "Also import pickles that are not signed with one of your secrets. Anyone who could "
        "write to the archive, or to the cache that it came from, can then run code in the "
        "programs that read those values."
    ),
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
    """Add the values in FILE, which `tiercluster export` wrote, to the cache.

    Values that are already in the cache are never replaced, but an import can bring back what was
    deleted or invalidated since the export. A damaged archive is refused before anything is
    written. With --local, the cache is created if there is none.

    Exits with code 1 if values were left out for lack of room or as untrusted pickles, and with
    code 6 if they were left out for lack of permission. The other values are still imported.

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
        result = importer.run()

    if as_json:
        print_json({**asdict(result), "refused": result.refused})
    _print_counts(result)
    if result.refused:
        code = Code.REFUSED if result.denied else Code.FAILED
        raise Stop(code, f"values left out: {result.refused:,}; " + "; ".join(result.reasons))
    for reason in result.reasons:
        print_note(one_line(reason))


def _print_counts(result: Imported) -> None:
    """Print how many values were imported or skipped, and into which namespaces they went."""
    counts = f"imported: {result.imported:,}, already there: {result.present:,}"
    counts += f", expired: {result.expired:,}, refused: {result.refused:,}"
    if result.refused:
        counts += f" (untrusted pickles: {result.untrusted:,}, no room: {result.no_room:,}"
        counts += f", no permission: {result.denied:,})"
    print_note(counts)

    if any(result.namespaces):
        namespaces = [escape_unprintable(name) or DEFAULT for name in result.namespaces]
        print_note(f"namespaces: {', '.join(namespaces)}")

    user_namespace = _namespace_from_env()
    if result.namespaces and user_namespace and user_namespace not in result.namespaces:
        print_note(
            f"no values were imported into your namespace {user_namespace}: to put them there, "
            f"pass --into {user_namespace}"
        )


def _namespace_from_env() -> str:
    return os.environ.get("TIERCLUSTER_NAMESPACE", "")


@contextmanager
def _as_usage_error() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise Stop(Code.USAGE, str(error)) from error
