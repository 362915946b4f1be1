"""The data commands: `tiercluster get`, `set`, `delete` and others. They print no tables."""

from __future__ import annotations

import base64
import json
import math
import os
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import chain
from stat import S_ISREG
from typing import Any

import click

from tiercluster.client.client import Client
from tiercluster.memoize.catalog.reports import escape_unprintable
from tiercluster.procedures.files import NotBytes
from tiercluster.procedures.results import Item
from tiercluster.values.allowed import is_scalar
from tiercluster.values.keys import encode_text
from tiercluster.values.library_shapes import library_name
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.serialization import ValueCodec

from .clients import open_client
from .exit_codes import Code, Stop, print_note
from .invocation import invocation_of
from .options import (
    deadline_flag,
    integer,
    json_flag,
    lifetime,
    namespace_flag,
    reach_cache,
    reach_cluster,
)

MAX_KEYS = 10**9  # the highest --limit
PIECE_BYTES = 2**20  # of a value that is streamed
BAR_WIDTH = 40
NO_KEYS = "no keys found; `tiercluster namespaces` lists the choices for --namespace"


@click.command()
@click.argument("key")
@click.argument("to", required=False, metavar="[-]")
@namespace_flag
@deadline_flag
@reach_cache
@json_flag
@click.pass_context
def get(
    ctx: click.Context, key: str, to: str | None, namespace: str, timeout: float, as_json: bool
) -> None:
    """Print the value of KEY, or exit with code 1 if it does not exist.

    Text and bytes are printed unchanged and other values as JSON, followed by a newline. Add `-`
    after the key to write the exact bytes without a newline. For an array or a table, only the
    type and the shape are printed.

    --json also shows the version, the remaining TTL and the location; binary values appear as
    {"base64": ...}. Without --json, binary values of any size are streamed.

    \b
    Example:
      tiercluster get greeting
      tiercluster get picture - > picture.png
    """
    if to not in (None, "-"):
        raise click.UsageError(
            f"unexpected argument {to!r}: only '-' (to print the value's exact bytes) may follow "
            "the key"
        )

    with open_client(invocation_of(ctx), namespace, timeout) as client:
        if as_json:
            click.echo(json.dumps(_item_document(key, _fetch_item(client, key))))
            return

        try:
            _stream_to_stdout(client, key)
        except NotBytes as error:
            if error.encoded:  # A small value arrives with the error, which saves a second read.
                value = ValueCodec("cbor").decode(*error.encoded)
            else:
                value = _fetch_item(client, key).value

            # Print bytes and text unchanged, and other values as JSON.
            if isinstance(value, bytes):
                output = value
            else:
                text = value if isinstance(value, str) else json.dumps(_to_json_value(value))
                # JSON can hold half of a surrogate pair.
                output = text.encode(errors="backslashreplace")
            click.echo(output, nl=False)
    click.echo(nl=to is None)


def _fetch_item(client: Client, key: str) -> Item[Any]:
    item = client.gets(key)
    if item is None:
        raise Stop(Code.FAILED, f"{key} not found")
    return item


def _stream_to_stdout(client: Client, key: str) -> None:
    """Copy a binary value to stdout in pieces, with a progress bar if the value is large."""
    try:
        file = client.open(key)
    except KeyError:
        raise Stop(Code.FAILED, f"{key} not found") from None

    with file:
        size_bytes = file.seek(0, os.SEEK_END)
        _ = file.seek(0)
        show_progress = size_bytes > MAX_VALUE_BYTES and not sys.stdout.isatty()
        pieces = iter(partial(file.read, PIECE_BYTES), b"")
        _copy_pieces(pieces, partial(click.echo, nl=False), size_bytes, show_progress=show_progress)


def _copy_pieces(
    pieces: Iterable[bytes],
    write: Callable[[bytes], object],
    size_bytes: int,
    *,
    show_progress: bool,
) -> None:
    """Pass each piece of a large value to ``write``.

    Args:
        pieces: The consecutive pieces of the value.
        write: Writes a piece to the destination.
        size_bytes: The total size, or 0 if that is unknown.
        show_progress: Whether to draw a progress bar, provided that stderr is a terminal.
    """
    show_progress = show_progress and sys.stderr.isatty()
    done_bytes = 0
    try:
        for piece in pieces:
            write(piece)
            done_bytes += len(piece)
            if show_progress:
                click.echo(f"\r{_format_progress(done_bytes, size_bytes)}", nl=False, err=True)
    finally:
        if show_progress:
            click.echo(err=True)


def _format_progress(done_bytes: int, size_bytes: int) -> str:
    """Format a progress bar, without rich, whose import would slow these commands down."""
    done_mib = done_bytes // 2**20
    if size_bytes < done_bytes:  # The total size is unknown.
        return f"{done_mib} MiB"

    bar = "#" * (BAR_WIDTH * done_bytes // size_bytes)
    return f"[{bar:-<{BAR_WIDTH}}] {done_mib} of {size_bytes // 2**20} MiB"


def _to_json_value(value: Any) -> Any:
    """Convert a value to JSON types: bytes to base64, and whatever JSON lacks to text."""
    if isinstance(value, bytes):
        return {"base64": base64.b64encode(value).decode()}
    if isinstance(value, dict):
        return {_to_json_key(name): _to_json_value(inner) for name, inner in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_to_json_value(inner) for inner in value]
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    if isinstance(value, str | int | float | bool | None):
        return value
    return _describe_value(value)


def _to_json_key(key: Any) -> str:
    return (
        json.dumps(_to_json_value(key))
        if isinstance(key, tuple | frozenset)
        else _describe_value(key)
    )


def _describe_value(value: Any) -> str:
    """Format a scalar as text, and any other value only as its type and shape.

    Values come from untrusted writers. Printing even an empty array with the shape (999, 999, 999,
    0) can keep its library busy for minutes.
    """
    kind: type = type(value)
    if is_scalar(kind) or kind is bytearray:
        # numpy and pandas cannot print all of their scalars, and raise errors of many classes.
        with suppress(Exception):
            return str(value)

    name = library_name(kind)
    shape = f" of shape {value.shape}" if name and hasattr(value, "shape") else ""
    return f"<{name or kind.__name__}{shape}>"


def _item_document(key: str, item: Item[Any]) -> dict[str, Any]:
    """Build the output of `get --json`. The TTL is None if the value never expires."""
    ttl = item.ttl if item.ttl is not None and math.isfinite(item.ttl) else None
    return {
        "key": key,
        "value": _to_json_value(item.value),
        "version": item.version,
        "ttl": ttl,
        "tier": str(item.tier),
        "node": item.node,
        "degraded": item.degraded,
    }


@click.command("set")
@click.argument("key")
@click.argument("value")
@click.option(
    "--ttl",
    type=lifetime,
    metavar="S",
    help="Time to live: seconds, or a duration such as 10m, 2h or 7d. [default: no expiry]",
)
@click.option(
    "--persist/--no-persist",
    default=None,
    help=(
        "Whether the value survives a crash of all the nodes that store it. [default: on a "
        "cluster, only large values do]"
    ),
)
@namespace_flag
@deadline_flag
@reach_cache
@click.pass_context
def set_(
    ctx: click.Context,
    key: str,
    value: str,
    ttl: float | None,
    persist: bool | None,
    namespace: str,
    timeout: float,
) -> None:
    """Store VALUE under KEY. Use `-` to read the value from stdin.

    The value is stored as text even if it looks like a number; invalid UTF-8 is stored as bytes.
    Input from stdin is stored exactly, including a trailing newline. Input larger than 8 MiB is
    streamed and stored as bytes. Put `--` before a value that starts with `-`.

    \b
    Example:
      tiercluster set greeting hello --ttl 60
      tiercluster set picture - < picture.png
      tiercluster set balance -- -5
    """
    # Read one byte more than the limit, to find out whether the input has to be streamed.
    content = sys.stdin.buffer.read(MAX_VALUE_BYTES + 1) if value == "-" else os.fsencode(value)
    with open_client(invocation_of(ctx), namespace, timeout) as client:
        if len(content) > MAX_VALUE_BYTES:
            _stream_from_stdin(client, key, content, ttl, persist)
        elif not client.set(key, _text_or_bytes(content), ttl=ttl, persist=persist):
            raise Stop(
                Code.FAILED,
                f"{key} was not stored: the cache cannot accept it right now; run "
                "`tiercluster doctor` to look for the cause",
            )


def _stream_from_stdin(
    client: Client, key: str, start: bytes, ttl: float | None, persist: bool | None
) -> None:
    """Store all of stdin as a large value, without holding the value in memory.

    ``start`` is the beginning of the input, which the caller has already read. An endless input
    ends with ValueTooLarge.
    """
    stdin = sys.stdin.buffer
    size_bytes = 0  # The size is known in advance only if stdin is a regular file.
    with suppress(OSError):
        stat = os.fstat(stdin.fileno())
        if S_ISREG(stat.st_mode):
            unread_bytes = max(stat.st_size - stdin.tell(), 0)
            size_bytes = len(start) + unread_bytes
    with client.open(key, "wb", ttl, size=size_bytes, persist=persist) as file:
        remaining_pieces = iter(lambda: stdin.read(PIECE_BYTES), b"")
        pieces = chain([start], remaining_pieces)
        _copy_pieces(pieces, file.write, size_bytes, show_progress=True)


def _text_or_bytes(content: bytes) -> str | bytes:
    try:
        return content.decode()
    except UnicodeDecodeError:
        return content


@click.command()
@click.argument("key")
@click.option("--prefix", is_flag=True, help="Delete all keys that start with KEY.")
@namespace_flag
@deadline_flag
@reach_cache
@click.pass_context
def delete(ctx: click.Context, key: str, prefix: bool, namespace: str, timeout: float) -> None:
    """Delete KEY, or exit with code 4 if it does not exist.

    With --prefix, the command prints how many keys it deleted, and succeeds even if there were
    none. Use `scan` to see the keys first.

    \b
    Example:
      tiercluster delete greeting
      tiercluster delete --prefix user:
    """
    if prefix and not key:  # as from a shell variable that is not set
        raise click.UsageError("the prefix is empty, and would match every key")

    with open_client(invocation_of(ctx), namespace, timeout) as client:
        if prefix:
            count = client.delete_prefix(key)
            click.echo(str(count))
            if not count and not namespace:
                print_note(NO_KEYS)
        elif not client.delete(key):
            raise Stop(Code.NOT_FOUND, f"{key} not found")


@click.command()
@click.argument("key")
@namespace_flag
@deadline_flag
@reach_cache
@json_flag
@click.pass_context
def ttl(ctx: click.Context, key: str, namespace: str, timeout: float, as_json: bool) -> None:
    """Print the remaining time to live of KEY in seconds, or "never".

    Exits with code 4 if the key does not exist.

    \b
    Example:
      tiercluster ttl greeting
    """
    with open_client(invocation_of(ctx), namespace, timeout) as client:
        remaining_s = client.ttl(key)
    if remaining_s is None:
        raise Stop(Code.NOT_FOUND, f"{key} not found")

    expires = math.isfinite(remaining_s)
    if as_json:
        click.echo(json.dumps({"key": key, "ttl": remaining_s if expires else None}))
    else:
        click.echo(f"{remaining_s:.3f}" if expires else "never")


@click.command()
@click.argument("key")
@click.option(
    "--by",
    type=integer,
    default=1,
    show_default=True,
    metavar="N",
    help="Amount to add; may be negative.",
)
@click.option(
    "--ttl",
    type=lifetime,
    metavar="S",
    help="Time to live, if this creates the counter. [default: no expiry]",
)
@namespace_flag
@deadline_flag
@reach_cache
@click.pass_context
def incr(
    ctx: click.Context, key: str, by: int, ttl: float | None, namespace: str, timeout: float
) -> None:
    """Increment the counter KEY and print its new value. A missing counter starts at 0.

    Values stored with `set` are text and cannot be incremented.

    \b
    Example:
      tiercluster incr visits
      tiercluster incr stock --by -3
    """
    with open_client(invocation_of(ctx), namespace, timeout) as client:
        click.echo(str(client.incr(key, by, initial=0, ttl=ttl)))


@click.command()
@click.argument("prefix", default="")
@click.option(
    "--limit", type=click.IntRange(1, MAX_KEYS), metavar="N", help="Print at most N keys."
)
@namespace_flag
@deadline_flag
@reach_cache
@json_flag
@click.pass_context
def scan(
    ctx: click.Context,
    prefix: str,
    limit: int | None,
    namespace: str,
    timeout: float,
    as_json: bool,
) -> None:
    """List the keys that start with PREFIX, one per line, in no particular order.

    Keys written during the scan may be missed or listed twice. With --json, keys are quoted.

    \b
    Example:
      tiercluster scan user: --limit 20
      tiercluster scan --json | jq -r .
    """
    has_found_keys = False
    with open_client(invocation_of(ctx), namespace, timeout) as client:
        for key in client.scan(prefix, limit=limit):
            has_found_keys = True
            if as_json:
                click.echo(json.dumps(key))
            else:
                # A pipe gets the exact key, but a terminal would interpret its control characters.
                text = escape_unprintable(key) if sys.stdout.isatty() else key
                click.echo(encode_text(text))

    if not has_found_keys and not namespace:
        print_note(NO_KEYS)


@click.command()
@deadline_flag
@reach_cluster
@json_flag
@click.pass_context
def ping(ctx: click.Context, timeout: float, as_json: bool) -> None:
    """Measure the round-trip time to a member, or exit with code 3 if none responds.

    \b
    Example:
      tiercluster ping --cluster 10.0.0.1:7701
    """
    with open_client(invocation_of(ctx), "", timeout) as client:
        client.ping()  # The first call includes the time to connect.
        seconds = client.ping()
    click.echo(json.dumps({"seconds": seconds}) if as_json else f"{seconds * 1000:.2f} ms")
