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

from tiercluster.calls.files import NotBytes
from tiercluster.calls.results import Item
from tiercluster.client.client import Client
from tiercluster.memoize.catalog.reports import escape_unprintable
from tiercluster.values.allowed import is_scalar
from tiercluster.values.keys import encode_text
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.serialization import ValueCodec
from tiercluster.values.shapes import library_name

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
    """Print the value of KEY, or exit with 1 if it does not exist.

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
        raise click.UsageError(f"only - may follow the key, not {to!r}")
    with open_client(invocation_of(ctx), namespace, timeout) as client:
        if as_json:
            click.echo(json.dumps(_item_document(key, _item(client, key))))
            return
        try:
            _stream_out(client, key)
        except NotBytes as error:
            small = error.encoded
            value = ValueCodec("cbor").decode(*small) if small else _item(client, key).value
            click.echo(_bytes(value), nl=False)
    click.echo(nl=to is None)


def _item(client: Client, key: str) -> Item[Any]:
    item = client.gets(key)
    if item is None:
        raise Stop(Code.FAILED, f"{key} not found")
    return item


def _stream_out(client: Client, key: str) -> None:
    try:
        file = client.open(key)
    except KeyError:
        raise Stop(Code.FAILED, f"{key} not found") from None
    with file:
        size_bytes = file.seek(0, os.SEEK_END)
        _ = file.seek(0)
        is_shown = size_bytes > MAX_VALUE_BYTES and not sys.stdout.isatty()
        pieces = iter(partial(file.read, PIECE_BYTES), b"")
        _copy(pieces, partial(click.echo, nl=False), size_bytes, is_shown=is_shown)


def _copy(
    pieces: Iterable[bytes], write: Callable[[bytes], object], size_bytes: int, *, is_shown: bool
) -> None:
    """Pass each piece of a large value to ``write``.

    Args:
        pieces: The consecutive pieces of the value.
        write: Writes a piece to the destination.
        size_bytes: The total size, or 0 if that is unknown.
        is_shown: Whether to draw a progress bar, provided that stderr is a terminal.
    """
    is_shown = is_shown and sys.stderr.isatty()
    done_bytes = 0
    try:
        for piece in pieces:
            write(piece)
            done_bytes += len(piece)
            if is_shown:
                click.echo(f"\r{_progress(done_bytes, size_bytes)}", nl=False, err=True)
    finally:
        if is_shown:
            click.echo(err=True)


def _progress(done_bytes: int, size_bytes: int) -> str:
    """Format a progress bar, without rich, whose import would slow these commands down."""
    if size_bytes < done_bytes:
        return f"{done_bytes >> 20} MiB"
    bar = "#" * (BAR_WIDTH * done_bytes // size_bytes)
    return f"[{bar:-<{BAR_WIDTH}}] {done_bytes >> 20} of {size_bytes >> 20} MiB"


def _bytes(value: Any) -> bytes:
    if isinstance(value, bytes):
        return value
    text = value if isinstance(value, str) else json.dumps(_plain(value))
    return text.encode(errors="backslashreplace")  # JSON can hold half of a surrogate pair


def _plain(value: Any) -> Any:
    """Convert a value to JSON types: bytes to base64, and whatever JSON lacks to text."""
    if isinstance(value, bytes):
        return {"base64": base64.b64encode(value).decode()}
    if isinstance(value, dict):
        return {_name(name): _plain(inner) for name, inner in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_plain(inner) for inner in value]
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return value if isinstance(value, str | int | float | bool | None) else _text(value)


def _name(key: Any) -> str:
    return json.dumps(_plain(key)) if isinstance(key, tuple | frozenset) else _text(key)


def _text(value: Any) -> str:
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
    ttl = item.ttl if item.ttl is not None and math.isfinite(item.ttl) else None
    return {
        "key": key,
        "value": _plain(item.value),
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
    help="Whether the value survives a crash of all its nodes. "
    "[default: only if it is large, on a cluster]",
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
    content = sys.stdin.buffer.read(MAX_VALUE_BYTES + 1) if value == "-" else os.fsencode(value)
    with open_client(invocation_of(ctx), namespace, timeout) as client:
        if len(content) > MAX_VALUE_BYTES:
            _stream_in(client, key, content, ttl, persist)
        elif not client.set(key, _text_or_bytes(content), ttl=ttl, persist=persist):
            raise Stop(
                Code.FAILED, f"{key} was not stored: no tier on its owner can accept it right now"
            )


def _stream_in(
    client: Client, key: str, start: bytes, ttl: float | None, persist: bool | None
) -> None:
    """Store all of stdin as a large value, without holding the value in memory.

    ``start`` is the beginning of the input, which the caller has already read. An endless input
    ends with ValueTooLarge.
    """
    stdin = sys.stdin.buffer
    size_bytes = 0
    with suppress(OSError):
        if S_ISREG((stat := os.fstat(stdin.fileno())).st_mode):
            size_bytes = len(start) + max(stat.st_size - stdin.tell(), 0)
    with client.open(key, "wb", ttl, size=size_bytes, persist=persist) as file:
        pieces = chain((start,), iter(partial(stdin.read, PIECE_BYTES), b""))
        _copy(pieces, file.write, size_bytes, is_shown=True)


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
    """Delete KEY, or exit with 4 if it does not exist.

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
            click.echo(str(count := client.delete_prefix(key)))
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

    Exits with 4 if the key does not exist.

    \b
    Example:
      tiercluster ttl greeting
    """
    with open_client(invocation_of(ctx), namespace, timeout) as client:
        left = client.ttl(key)
    if left is None:
        raise Stop(Code.NOT_FOUND, f"{key} not found")
    expires = math.isfinite(left)
    if as_json:
        click.echo(json.dumps({"key": key, "ttl": left if expires else None}))
    else:
        click.echo(f"{left:.3f}" if expires else "never")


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
    with open_client(invocation_of(ctx), namespace, timeout) as client:
        key = None
        for key in client.scan(prefix, limit=limit):
            click.echo(json.dumps(key) if as_json else _key_line(key))
    if key is None and not namespace:
        print_note(NO_KEYS)


def _key_line(key: str) -> bytes:
    """Encode a key for output: exactly for a pipe, but with escapes for a terminal.

    A terminal would interpret the control characters in a key.
    """
    return encode_text(escape_unprintable(key) if sys.stdout.isatty() else key)


@click.command()
@deadline_flag
@reach_cluster
@json_flag
@click.pass_context
def ping(ctx: click.Context, timeout: float, as_json: bool) -> None:
    """Measure the round-trip time to a member, or exit with 3 if none responds.

    \b
    Example:
      tiercluster ping --cluster 10.0.0.1:7701
    """
    with open_client(invocation_of(ctx), "", timeout) as client:
        client.ping()  # connects
        seconds = client.ping()
    click.echo(json.dumps({"seconds": seconds}) if as_json else f"{seconds * 1000:.2f} ms")
