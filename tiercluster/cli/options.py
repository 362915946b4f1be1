"""The flags that several commands share, and their types; an invalid one is a usage error."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from tiercluster.common.units import exact_size, parse_seconds, parse_size
from tiercluster.common.urls import refuse_url

from .addresses import split_list
from .invocation import CLUSTER_META, CREDENTIALS_META, LOCAL_META, PROXY_META

MAX_NAME_BYTES = 64  # the same limit as for node ids
DEFAULT_WAIT_S = 60.0
META = {"cluster": CLUSTER_META, "credentials": CREDENTIALS_META, "proxy": PROXY_META}
_NO_DIRECTORY = "\0"  # no command line can hold this


class Number(click.FloatRange):
    """A number within a range; NaN is rejected."""

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        number = float(super().convert(value, param, ctx))
        if math.isnan(number):
            self.fail(f"{value!r} is not a number.", param, ctx)
        return number


class Seconds(Number):
    """A duration, in seconds or with a unit: ``90``, ``500ms``, ``10m``, ``2h``, ``7d``."""

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        try:
            seconds = parse_seconds(value) if isinstance(value, str) else value
        except ValueError as error:
            self.fail(f"{error}.", param, ctx)
        return super().convert(seconds, param, ctx)


class Location(click.Path):
    """The path of a file or directory, which must not be a URL.

    An empty path, as from an unset variable, is rejected: it would mean the current directory.
    """

    def __init__(self, **rules: Any) -> None:
        super().__init__(path_type=Path, **rules)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "":
            self.fail("must not be empty.", param, ctx)
        try:
            refuse_url(value)
        except ValueError as error:
            self.fail(f"{error}.", param, ctx)
        return super().convert(os.path.expanduser(value), param, ctx)  # as in --out=~/x


def size(most: int | None = None) -> Callable[[str], int]:
    """Return a parser for sizes such as ``4096`` or ``64MiB``, of at most ``most`` bytes."""

    def parse(text: str) -> int:
        try:
            size_bytes = parse_size(text)
        except ValueError as error:
            raise click.BadParameter(f"{error}.") from error

        if most is not None and size_bytes > most:
            raise click.BadParameter(f"{text} exceeds the maximum of {exact_size(most)}.")
        return size_bytes

    return parse


def lifetime(text: str) -> float:
    """Parse a TTL such as ``90`` or ``10m`` into seconds. A TTL of 0 expires at once."""
    try:
        seconds = parse_seconds(text)
    except ValueError as error:
        raise click.BadParameter(f"{error}.") from error
    if math.isnan(seconds):
        raise click.BadParameter(f"{text!r} is not a number.")
    return seconds


def integer(text: str) -> int:
    """Parse a signed 64-bit integer, which is the range of a counter."""
    try:
        number = int(text)
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a whole number.") from None

    if not -(2**63) <= number < 2**63:
        raise click.BadParameter(
            f"{text} is out of range: it must be between -2**63 and 2**63 - 1."
        )
    return number


def file_name(text: str) -> str:
    """Check that the name of a node or an application can be used to name its key files."""
    has_valid_characters = all(char.isalnum() or char in "-_." for char in text)
    if not text or text.startswith(".") or not has_valid_characters:
        raise click.BadParameter(
            f"{text!r} is not a valid name: use letters, digits, '-', '_' or '.'."
        )
    if len(text.encode()) > MAX_NAME_BYTES:
        raise click.BadParameter(f"a name must be at most {MAX_NAME_BYTES} bytes long.")
    return text


def members(text: str) -> str:
    """Check a list of member addresses and return it unchanged."""
    try:
        split_list(text)
    except ValueError as error:
        raise click.BadParameter(f"{error}.") from error
    return text


# --- Flags ----------------------------------------------------------------------------------------

json_flag = click.option("--json", "as_json", is_flag=True, help="Print JSON instead of a table.")


def not_empty(text: str) -> str:
    """Reject an empty value, which usually comes from an unset shell variable."""
    if not text:
        raise click.BadParameter("must not be empty.")
    return text


def _store_in_context(ctx: click.Context, param: click.Parameter, value: Any) -> Any:
    """Store a connection flag's value in the click context, where `invocation_of` finds it."""
    if value is not None:
        ctx.meta[META[str(param.name)]] = value
    return value


def _store_local_in_context(ctx: click.Context, param: click.Parameter, value: str | None) -> None:
    """Store the directory of --local in the click context; None means the default directory."""
    if value is not None:
        is_default = value == _NO_DIRECTORY
        ctx.meta[LOCAL_META] = None if is_default else Location().convert(value, param, ctx)


credentials_flag = click.option(
    "--credentials",
    type=Location(),
    metavar="DIR",
    expose_value=False,
    callback=_store_in_context,
    help="Directory or token from `tiercluster keygen`. [env: TIERCLUSTER_CREDENTIALS]",
)


proxy_flag = click.option(
    "--proxy",
    type=not_empty,
    metavar="URL",
    expose_value=False,
    callback=_store_in_context,
    help="Connect through this proxy, as in socks5://localhost:1080. [env: TIERCLUSTER_PROXY]",
)


def reach_cache[F: Callable[..., Any]](function: F) -> F:
    """Add --local and the flags of `reach_cluster` to a command."""
    function = click.option(
        "--local",
        is_flag=False,
        flag_value=_NO_DIRECTORY,
        metavar="[DIR]",
        expose_value=False,
        callback=_store_local_in_context,
        help=(
            "Use the local cache that tiercluster.local() opens, instead of a cluster. If your "
            "code passes a directory to local(), give it as DIR."
        ),
    )(function)
    return reach_cluster(function)


def reach_cluster[F: Callable[..., Any]](function: F) -> F:
    """Add --cluster, --credentials and --proxy to a command.

    The flags are also accepted before the command's name. `invocation_of` returns their values.
    """
    function = credentials_flag(proxy_flag(function))
    return click.option(
        "--cluster",
        type=members,
        metavar="HOST:PORT[,HOST:PORT...]",
        expose_value=False,
        callback=_store_in_context,
        help=(
            "Addresses of one or more members. [env: TIERCLUSTER_CLUSTER; default: 127.0.0.1:7701]"
        ),
    )(function)


def wait_flags[F: Callable[..., Any]](function: F) -> F:
    """Add the options --wait and --timeout to a command."""
    function = click.option(
        "--timeout",
        type=Seconds(min=0),
        default=DEFAULT_WAIT_S,
        show_default=True,
        metavar="S",
        help="Seconds to wait. If --wait times out, this command exits with code 5.",
    )(function)
    return click.option("--wait", is_flag=True, help="Wait for completion.")(function)


namespace_flag = click.option(
    "--namespace",
    default="",
    envvar="TIERCLUSTER_NAMESPACE",
    metavar="NAME",
    help="Namespace of the keys. [env: TIERCLUSTER_NAMESPACE]",
)

deadline_flag = click.option(
    "--timeout",
    type=Seconds(min=0, min_open=True),
    default=5.0,
    show_default=True,
    metavar="S",
    help=(
        "Timeout in seconds for the whole call. A large value times out only if its transfer "
        "makes no progress for this long."
    ),
)

yes_flag = click.option(
    "--yes", is_flag=True, help="Skip the confirmation prompt, which appears only on a terminal."
)

force_drain_flag = click.option(
    "--force",
    is_flag=True,
    help="Drain even if values may be lost. The other nodes still copy as many as they can.",
)

replicas_flag = click.option(
    "--replicas", metavar="N", help="Number of nodes that store each entry, 1 to 3. [default: 2]"
)
