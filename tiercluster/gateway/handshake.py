"""The Redis commands that clients send when they connect, which touch no key."""

from __future__ import annotations

import hmac
import re
from collections import deque

from tiercluster import __version__

from .arguments import SYNTAX, integer, quoted
from .resp import CommandError, Reply
from .session import Phase, Session

REDIS_VERSION = "7.0.0"  # clients choose their commands by it
USER = b"default"
NOT_AUTHENTICATED = "NOAUTH Authentication required."
INFO = (
    f"# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\n"
    f"tiercluster_version:{__version__}\r\n\r\n"
    "# Persistence\r\nloading:0\r\n\r\n"
    "# Replication\r\nrole:master\r\n"
)

_VALID_CLIENT_NAME = re.compile(rb"[!-~]{0,1024}")


async def ping(session: Session, message: bytes | None = None) -> Reply:
    return "PONG" if message is None else message


async def echo(session: Session, message: bytes) -> Reply:
    return message


async def info(session: Session, *sections: bytes) -> Reply:
    return INFO.encode()


async def command(session: Session, *arguments: bytes) -> Reply:
    """Run COMMAND, with an empty result. Clients need it only for hints, or for Redis Cluster."""
    return []


async def quit_(session: Session, *arguments: bytes) -> Reply:
    session.phase = Phase.CLOSING
    return "OK"


async def select(session: Session, database: bytes) -> Reply:
    if integer(database) != 0:
        raise CommandError(
            "ERR DB index is out of range: only database 0 exists. To keep data apart, run "
            "another gateway with a different --namespace"
        )
    return "OK"


async def auth(session: Session, first: bytes, *more: bytes) -> Reply:
    """Run ``AUTH [username] password``. The only user is "default"."""
    if len(more) > 1:
        raise CommandError(SYNTAX)

    expected_password = session.gateway.password
    if more:
        user = first
        password = more[0]
    elif expected_password:
        user = USER
        password = first
    else:
        raise CommandError(
            "ERR AUTH <password> called without any password configured for the default user. "
            "Are you sure your configuration is correct?"
        )

    is_password_valid = not expected_password or hmac.compare_digest(password, expected_password)
    if user != USER or not is_password_valid:
        raise CommandError("WRONGPASS invalid username-password pair or user is disabled.")

    session.phase = Phase.READY
    return "OK"


async def hello(session: Session, version: bytes | None = None, *options: bytes) -> Reply:
    """Run ``HELLO [version [options]]``: choose the protocol version, and describe the server."""
    protocol = session.protocol if version is None else integer(version, "Protocol version")
    if protocol not in (2, 3):
        raise CommandError("NOPROTO unsupported protocol version")

    await _apply_hello_options(session, options)
    if session.phase is Phase.UNAUTHENTICATED:
        raise CommandError(NOT_AUTHENTICATED)

    session.protocol = protocol
    return {
        b"server": b"redis",
        b"version": REDIS_VERSION.encode(),
        b"proto": session.protocol,
        b"id": session.id,
        b"mode": b"standalone",
        b"role": b"master",
        b"modules": [],
    }


async def _apply_hello_options(session: Session, options: tuple[bytes, ...]) -> None:
    """Apply HELLO's options ``AUTH username password`` and ``SETNAME name``, in their order."""
    remaining = deque(options)
    while remaining:
        option = remaining.popleft()
        if option.upper() == b"AUTH" and len(remaining) >= 2:
            user = remaining.popleft()
            password = remaining.popleft()
            await auth(session, user, password)
        elif option.upper() == b"SETNAME" and remaining:
            await client(session, b"SETNAME", remaining.popleft())
        else:
            raise CommandError(f"ERR Syntax error in HELLO option '{quoted(option)}'")


async def client(session: Session, subcommand: bytes, *arguments: bytes) -> Reply:
    """Run the subcommands of CLIENT that client libraries send when they connect."""
    match subcommand.upper(), arguments:
        case b"ID", ():
            return session.id
        case b"GETNAME", ():
            return session.name or None
        case b"SETNAME", (name,):
            if not _VALID_CLIENT_NAME.fullmatch(name):
                raise CommandError(
                    "ERR Client names cannot contain spaces, newlines or special characters."
                )
            session.name = name
            return "OK"
        case b"SETINFO", (_, _):  # the name or version of the client's library
            return "OK"
        case _:
            raise CommandError(
                f"ERR unknown subcommand '{quoted(subcommand)}': the tiercluster gateway supports "
                "only CLIENT ID, GETNAME, SETNAME name, and SETINFO attribute value"
            )
