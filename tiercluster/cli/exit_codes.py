"""Exit codes, and the errors that lead to them."""

from __future__ import annotations

import os
from contextlib import suppress
from enum import IntEnum
from typing import TextIO

import click

from tiercluster import errors
from tiercluster.errors import ErrorCause, cause_of
from tiercluster.memoize.catalog.reports import escape_unprintable

from .addresses import DEFAULT_CLUSTER


class Code(IntEnum):
    """The exit codes of every command, on which scripts rely."""

    DONE = 0
    FAILED = 1  # or a miss
    USAGE = 2
    UNREACHABLE = 3  # or no quorum
    NOT_FOUND = 4
    TIMED_OUT = 5  # of --wait
    REFUSED = 6
    CANNOT_JUDGE = 7  # of `outdated`


START_OR_NAME = "start a node, or specify a member with --cluster HOST:PORT"
_OR_LOCAL = "; for the cache of tiercluster.local(), pass --local"
INTERRUPTED = 130  # 128 + SIGINT, as shells report it


class Stop(click.ClickException):
    """An error that ends the command with an exit code and a one-line message on stderr."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code


# The first match wins, so a subclass comes before its base.
_CODES: tuple[tuple[type[Exception], Code], ...] = (
    (errors.Unavailable, Code.UNREACHABLE),
    (errors.DeadlineExceeded, Code.UNREACHABLE),
    (errors.UnknownRef, Code.NOT_FOUND),
    (errors.Refused, Code.REFUSED),
    (errors.Unauthorized, Code.REFUSED),
    (errors.AccessDenied, Code.REFUSED),
    (errors.InvalidKey, Code.USAGE),
    (errors.ValueTooLarge, Code.USAGE),
    (errors.SerializationError, Code.FAILED),
    (errors.TierclusterError, Code.FAILED),
    (OSError, Code.FAILED),
)


def code_of(error: Exception) -> Code | None:
    """Return the exit code for an error, or None if the error is unexpected."""
    return next((code for kind, code in _CODES if isinstance(error, kind)), None)


def advice_on(error: Exception) -> str:
    """Return advice for the command line to append to an error's message.

    Returns:
        Text that starts with "; ", or an empty string if there is no advice.
    """
    match cause_of(error):
        case None if isinstance(error, errors.Unauthorized):
            return "; pass the operator's credentials with --credentials DIR"
        case ErrorCause.CREDENTIALS_UNKNOWN:
            return (
                "; they may have been revoked. If they are new, ask the operator to add their file "
                "clients/NAME/client.key to this node's credentials directory"
            )
        case ErrorCause.CREDENTIALS_REQUIRED:
            return "; to give this command the cluster's credentials, pass --credentials DIR"
        case ErrorCause.CREDENTIALS_REJECTED:
            return (
                "; check whether the credentials were revoked or rotated, or belong to another "
                "cluster. If this cluster uses none, omit --credentials"
            )
        case ErrorCause.NO_MEMBER_REACHABLE:
            # A user who named no cluster may have meant the local cache.
            local_hint = _OR_LOCAL if DEFAULT_CLUSTER in str(error) else ""
            return f"; {START_OR_NAME}{local_hint}"
        case ErrorCause.VOTERS_UNREACHABLE:
            return (
                "; if they will not come back, run `tiercluster voter recover NODE` with a node "
                "that is still running"
            )
        case ErrorCause.NO_RESPONSE:
            return "; check the address, and that the machine is up"
        case ErrorCause.FAULTS_NOT_ALLOWED:
            return "; to try fault injection, run `tiercluster dev --allow-faults`"
        case _:
            return ""


def print_note(text: str = "") -> None:
    """Print a message for people on stderr. Failing to write it is not an error."""
    with suppress(OSError):
        click.echo(text, err=True)


def drop_output(stream: TextIO) -> None:
    """Discard buffered output that has no reader, or Python would complain at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def one_line(text: str) -> str:
    """Join a text into a single line, and escape its control characters.

    Scripts and log collectors read messages by line, and a message may quote an untrusted value.
    """
    return escape_unprintable(" ".join(text.split()))
