"""`tiercluster gateway`: serve the cache to Redis clients."""

from __future__ import annotations

import asyncio
import signal
import socket
from contextlib import suppress
from pathlib import Path

import click

from tiercluster import AsyncClient, async_local
from tiercluster.common.addresses import is_loopback, join, resolve, split
from tiercluster.common.setting_text import read_secret_file
from tiercluster.gateway.server import MAX_CONNECTIONS, serving
from tiercluster.platforms.processes import open_file_limit, raise_open_file_limit
from tiercluster.platforms.socket_owners import is_from_own_user, why_users_look_alike

from .clients import connect
from .exit_codes import Code, Stop
from .invocation import invocation_of
from .options import Location, deadline_flag, namespace_flag, reach_cache

REDIS_PORT = 6379
FILES_PER_CONNECTION = 4  # its own socket, and those that transfer its large values


@click.command()
@click.option(
    "--listen",
    type=lambda text: join(*split(text, REDIS_PORT)),
    default=f"127.0.0.1:{REDIS_PORT}",
    show_default=True,
    metavar="HOST:PORT",
    help="Address for Redis clients.",
)
@click.option(
    "--password-file",
    type=Location(exists=True, dir_okay=False),
    metavar="FILE",
    help=(
        "File with the password that clients must give. Without it, the gateway listens only on a "
        "loopback address, and serves only your user."
    ),
)
@click.option(
    "--insecure", is_flag=True, help="Serve all users of this machine without a password."
)
@namespace_flag
@deadline_flag
@reach_cache
@click.pass_context
def gateway(
    ctx: click.Context,
    listen: str,
    password_file: Path | None,
    insecure: bool,
    namespace: str,
    timeout: float,
) -> None:
    """Serve the cache to Redis clients, for programs in other languages.

    The gateway supports strings of up to 512 MiB, counters, expiry and SCAN. Its clients share one
    namespace, and have the rights of its --credentials. It prints `ready` when it serves, and runs
    until ctrl-c or SIGTERM.

    \b
    Example:
      tiercluster gateway --listen 127.0.0.1:6379
    """
    password = _read_password(password_file) if password_file else b""
    is_private = not password and not insecure
    obstacle = why_users_look_alike() if is_private else None
    if obstacle:
        raise Stop(
            Code.REFUSED,
            f"{obstacle}, so the gateway needs a password: "
            "pass --password-file FILE, or --insecure if you trust all users of this machine",
        )

    with _open_listener(listen, has_password=bool(password)) as listener:
        invocation = invocation_of(ctx, creates=True)
        cache = connect(AsyncClient, async_local, invocation, namespace, timeout)
        asyncio.run(_serve(cache, listener, password, is_private=is_private))


def _read_password(file: Path) -> bytes:
    try:
        lines = read_secret_file(file).encode().splitlines()
    except ValueError as error:
        raise Stop(Code.USAGE, str(error)) from None
    if len(lines) != 1:
        raise Stop(Code.USAGE, f"{file} must contain one line, the password")
    return lines[0]


def _open_listener(address: str, *, has_password: bool) -> socket.socket:
    """Open the listening socket. Without a password, only a loopback address is allowed."""
    try:
        family, socket_address = resolve(address)
        if not has_password and not is_loopback(socket_address[0]):
            raise Stop(
                Code.REFUSED,
                f"other machines can reach {address}, so the gateway needs a password: "
                "pass --password-file FILE, or listen on 127.0.0.1",
            )
        listener = socket.create_server(socket_address, family=family)
    except OSError as error:
        message = f"cannot listen on {address}: {error.strerror}; choose another --listen"
        raise Stop(Code.FAILED, message) from error

    # Accepted connections inherit both options. Keepalive detects clients that have vanished.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    return listener


async def _serve(
    cache: AsyncClient, listener: socket.socket, password: bytes, *, is_private: bool
) -> None:
    """Serve Redis clients until SIGINT or SIGTERM arrives."""
    stop_requested = asyncio.Event()
    with suppress(NotImplementedError):  # On Windows, Ctrl-C cancels this task instead.
        for signal_number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signal_number, stop_requested.set)

    async with cache:
        await cache.ping()
        is_own_user = is_from_own_user if is_private else None
        async with serving(cache, listener, password, _max_connections(), is_own_user):
            host, port, *_ = listener.getsockname()
            click.echo(f"ready redis://{join(host, port)}")
            await stop_requested.wait()


def _max_connections() -> int:
    """Raise the limit on open files if possible, and return how many connections it allows."""
    wanted = MAX_CONNECTIONS * FILES_PER_CONNECTION
    raise_open_file_limit(wanted)
    return min(open_file_limit() or wanted, wanted) // FILES_PER_CONNECTION
