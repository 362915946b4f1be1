"""Namespaces and other names, which may be any bytes, as text for people."""

from __future__ import annotations

from .keys import decode_text

DEFAULT = "(default)"
OTHER = "(other)"


def label_of(namespace: bytes | None) -> str:
    """Return a unique, printable label for a namespace; "(default)" for the empty namespace.

    None gives "(other)", the label for all namespaces that a report does not list separately.
    """
    if not namespace:
        return OTHER if namespace is None else DEFAULT
    label = printable(namespace)
    return f"\\x28{label[1:]}" if label.startswith("(") else label


def printable(name: bytes) -> str:
    r"""Render any bytes as one line of visible text.

    Backslashes, control characters and bytes that are not UTF-8 are written as ``\xNN``. So are
    spaces, if the name begins or ends with one.
    """
    text = decode_text(name)
    hidden = "\\" if text == text.strip(" ") else "\\ "
    return "".join([c if c.isprintable() and c not in hidden else _escaped(c) for c in text])


def _escaped(character: str) -> str:
    return "".join([f"\\x{byte:02x}" for byte in character.encode("utf-8", "surrogateescape")])
