"""Decodes terminal input into key names. Pure."""

from __future__ import annotations

ESCAPE = "\x1b"
NAMES = {
    "\x1b[A": "up", "\x1b[B": "down", "\x1b[C": "right", "\x1b[D": "left",
    "\x1bOA": "up", "\x1bOB": "down", "\x1bOC": "right", "\x1bOD": "left",
    "\x1b[H": "home", "\x1b[F": "end", "\x1bOH": "home", "\x1bOF": "end",
    "\x1b[1~": "home", "\x1b[4~": "end", "\x1b[5~": "page up", "\x1b[6~": "page down",
    "\x1bOP": "?", "\x1b[11~": "?", "\x1b[[A": "?",  # F1
    "\r": "enter", "\n": "enter", "\x7f": "backspace", "\x08": "backspace",
}  # fmt: skip


def keys_of(text: str) -> tuple[list[str], str]:
    """The keys in this input, and the beginning of a sequence whose end has not arrived yet."""
    keys: list[str] = []
    while text:
        name = next((known for known in NAMES if text.startswith(known)), "")
        if name:
            keys.append(NAMES[name])
            text = text[len(name) :]
        elif text[0] != ESCAPE:
            keys += [text[0]] if text[0].isprintable() else []
            text = text[1:]
        elif any(known.startswith(text) for known in NAMES):
            return keys, text
        else:
            text = _after_unknown(text)
    return keys, ""


def _after_unknown(text: str) -> str:
    """Skip a sequence that we have no name for: it ends with a letter or a tilde."""
    ends = (i for i, letter in enumerate(text) if i > 1 and (letter.isalpha() or letter == "~"))
    return text[next(ends, len(text)) + 1 :]
