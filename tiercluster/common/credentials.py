"""Finds a client's credentials in the environment, and writes and reads them as one line.

A line is PREFIX and then, in URL-safe base64 without padding:

    number of server keys | the client's secret key | server keys | secret for pickles | CRC-32

No message quotes a line, or a text that may be part of one.
"""

from __future__ import annotations

import os
import re
import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field

from .setting_text import read_variable

VARIABLE = "TIERCLUSTER_CREDENTIALS"
PREFIX = "tiercluster1_"
HMAC_KEY_FILE = "hmac_key"  # holds the secret for pickles in a directory of credentials
KEY_BYTES = 32
MAX_LINE_CHARS = 4096
HOW_TO_GET = "`tiercluster keygen --client NAME --token`"

_CRC_BYTES = 4
# Also matches a line whose prefix was cut off.
_LINE = re.compile(rf"{PREFIX}[\w-]{{16}}|^\s*[\w-]{{80}}", re.ASCII)


@dataclass(frozen=True, slots=True)
class Line:
    """The contents of a credentials line: a single string that holds all of a client's keys.

    Attributes:
        secret: The client's secret CURVE key.
        servers: The public keys that members may present.
        hmac_key: The secret that signs pickles; may be empty.
    """

    secret: bytes = field(repr=False)
    servers: tuple[bytes, ...]
    hmac_key: bytes = field(default=b"", repr=False)


def credentials_in(environ: Mapping[str, str]) -> str | None:
    """Return ``TIERCLUSTER_CREDENTIALS``, a directory or encoded keys; None if unset or empty."""
    return read_variable(environ, VARIABLE) or None


def credentials_or_default(credentials: str | os.PathLike[str] | None) -> str:
    """Return a client's ``credentials`` argument as text, or ``TIERCLUSTER_CREDENTIALS`` for None.

    An empty result means that the client has no credentials.
    """
    if credentials is None:
        return credentials_in(os.environ) or ""
    return os.fsdecode(credentials).strip()


def is_line(credentials: str) -> bool:
    """Return whether the text looks like encoded keys, even damaged, rather than a directory."""
    return bool(_LINE.search(credentials)) and not os.path.exists(credentials)


def format_line(line: Line) -> str:
    """Encode the keys as one line of text. Raise ValueError if it exceeds MAX_LINE_CHARS."""
    content = b"".join((bytes([len(line.servers)]), line.secret, *line.servers, line.hmac_key))
    text = PREFIX + urlsafe_b64encode(content + _crc(content)).decode().rstrip("=")
    if len(text) > MAX_LINE_CHARS:
        raise ValueError(
            f"the secret for pickles is too long: a token has at most {MAX_LINE_CHARS} characters"
        )
    return text


def parse_line(text: str) -> Line:
    """Decode a credentials line, ignoring the white space that mail programs may add.

    Raises:
        ValueError: The line is damaged.
    """
    content = _checked_content("".join(text.split()))
    end = 1 + KEY_BYTES * (1 + content[0]) if content else 0
    if not content or not content[0] or len(content) < end:
        raise ValueError(
            f"the credentials are a damaged token: copy the whole token that {HOW_TO_GET} "
            f"printed, starting with {PREFIX} and without quotes"
        )
    secret, *servers = (content[at : at + KEY_BYTES] for at in range(1, end, KEY_BYTES))
    return Line(secret, tuple(servers), content[end:])


def _checked_content(text: str) -> bytes:
    """Decode a credentials token from base64, and return its payload; empty if it is damaged."""
    if not text.startswith(PREFIX) or len(text) > MAX_LINE_CHARS:
        return b""
    try:
        decoded = urlsafe_b64decode(text.removeprefix(PREFIX) + "==")
    except ValueError:
        return b""
    content = decoded[:-_CRC_BYTES]
    crc = decoded[-_CRC_BYTES:]
    return content if crc == _crc(content) else b""


def _crc(content: bytes) -> bytes:
    return zlib.crc32(content).to_bytes(_CRC_BYTES)
