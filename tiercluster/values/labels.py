"""Formats namespaces and other names, which may be any bytes, for display."""

from __future__ import annotations

from .keys import decode_text

DEFAULT = "(default)"
OTHER = "(other)"
_JOINERS = "\u200c\u200d"  # invisible parts of many emoji, and of Persian and Indic words


def label_of(namespace: bytes | None) -> str:
    """Return a unique, printable label for a namespace; "(default)" for the empty namespace.

    None gives "(other)", the label for all namespaces that a report does not list separately.
    """
    if namespace is None:
        return OTHER
    if not namespace:
        return DEFAULT

    label = printable(namespace)
    if label.startswith("("):
        # Escape the parenthesis, so that no real namespace can look like "(default)".
        return _escape("(") + label[1:]
    return label


def printable(name: bytes) -> str:
    r"""Render any bytes as one line of visible text.

    Backslashes, control characters and bytes that are not UTF-8 are written as ``\xNN``. So are
    spaces, if the name begins or ends with one, and joiners that have nothing to join.
    """
    text = decode_text(name)
    always_escaped = {"\\"}
    if text.startswith(" ") or text.endswith(" "):
        always_escaped.add(" ")

    parts = []
    for index, character in enumerate(text):
        is_visible = character.isprintable() or _is_joining(text, index)
        if is_visible and character not in always_escaped:
            parts.append(character)
        else:
            parts.append(_escape(character))
    return "".join(parts)


def _is_joining(text: str, index: int) -> bool:
    """Return whether this character is a joiner between two visible characters beyond ASCII."""
    if text[index] not in _JOINERS or not 0 < index < len(text) - 1:
        return False
    neighbours = text[index - 1], text[index + 1]
    return all(neighbour.isprintable() and not neighbour.isascii() for neighbour in neighbours)


def _escape(character: str) -> str:
    return "".join([f"\\x{byte:02x}" for byte in character.encode("utf-8", "surrogateescape")])
