"""Encodes the tier map's commands, in the frame format of `encoding.py`.

This is a separate module so that cache clients, which only read maps, need not import commands.
"""

from __future__ import annotations

import re
from typing import Final, get_args

from tiercluster.common.codec import from_plain

from .commands import Command, DiskExcluded, DiskIncluded, InvalidateLedger, SetGuestSlots
from .encoding import build_frame, parse_frame

MAX_COMMAND_BYTES: Final = 64 * 1024

# A command's kind is the name of its class: NodeJoined is "node_joined". Logs on disk hold it.
_KIND_OF = {cls: re.sub(r"\B([A-Z])", r"_\1", cls.__name__).lower() for cls in get_args(Command)}
# These classes have been renamed since their kinds were first stored.
_KIND_OF |= {
    DiskExcluded: "disk_unplaced",
    DiskIncluded: "disk_placed",
    SetGuestSlots: "visit",
    InvalidateLedger: "void_ledger",
}
_COMMANDS: dict[str, type[Command]] = {kind: cls for cls, kind in _KIND_OF.items()}


def encode_command(command: Command) -> bytes:
    """Encode a command for the consensus log.

    Raises:
        ValueError: A field is outside its limits, or the frame exceeds MAX_COMMAND_BYTES.
    """
    return build_frame(_KIND_OF[type(command)], command, MAX_COMMAND_BYTES)


def decode_command(frame: bytes) -> Command:
    """Decode a command of any kind.

    Raises:
        ValueError: The frame is malformed, or has an unknown kind or an invalid field.
    """
    _, command = decode_with_format(frame)
    return command


def decode_with_format(frame: bytes) -> tuple[int, Command]:
    """Return the version of the format in which a command was written, and the command."""
    version, kind, fields = parse_frame(frame, MAX_COMMAND_BYTES)
    if kind not in _COMMANDS:
        raise ValueError(f"unknown command {kind[:40]!r}")
    return version, from_plain(_COMMANDS[kind], fields)
