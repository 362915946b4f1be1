"""Puts the terminal into full-screen, unbuffered mode, and restores it afterwards."""

from __future__ import annotations

import os
import select
import signal
import sys
import termios
import threading
import tty
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from types import FrameType

from .keyboard import ESCAPE, keys_of
from .painting import Line

TAKE_OVER, GIVE_BACK = "\x1b[?1049h\x1b[?25l", "\x1b[0m\x1b[?25h\x1b[?1049l"
HOME, REST_OF_LINE, REST_OF_SCREEN = "\x1b[H", "\x1b[K", "\x1b[J"
SPLIT_S = 0.05  # longest gap within one escape sequence
LOOK_S = 0.2  # between the reader's checks whether to stop
FORMS = {"bold": "1", "sorted": "1;4", "dim": "2", "chosen": "7", "key": "1"}
COLOURS = {
    "UP": "32", "DOWN": "1;31", "no answer": "1;31", "DRAINING": "33", "DRAINED": "33",
    "RECOVERING": "36", "note": "33",
}  # fmt: skip


def is_able() -> bool:
    """Whether the terminal supports a full-screen view."""
    is_there = sys.stdin.isatty() and sys.stdout.isatty()
    return is_there and os.environ.get("TERM", "dumb") not in ("dumb", "unknown", "")


def styles(environment: Mapping[str, str]) -> dict[str, str]:
    """The codes of all styles; without colours if NO_COLOR is set."""
    return FORMS if environment.get("NO_COLOR") else FORMS | COLOURS


def encoded(lines: Sequence[Line], codes: Mapping[str, str]) -> str:
    """The lines as terminal output, with escape codes."""
    painted = [
        "".join(
            f"\x1b[{codes[s.style]}m{s.text}\x1b[0m" if s.style in codes else s.text for s in line
        )
        for line in lines
    ]
    return HOME + (REST_OF_LINE + "\r\n").join(painted) + REST_OF_SCREEN


class Terminal:
    """The terminal in full-screen mode."""

    def __init__(self) -> None:
        self._codes = styles(os.environ)
        self._encoding = sys.stdout.encoding or "ascii"

    def show(self, lines: Sequence[Line]) -> None:
        self._write(encoded(lines, self._codes))

    @property
    def size(self) -> tuple[int, int]:
        """Columns and lines."""
        try:
            found = os.get_terminal_size(sys.stdout.fileno())
        except OSError:
            return 80, 24
        return found.columns or 80, found.lines or 24

    @contextmanager
    def taken_over(
        self, on_key: Callable[[str], object], on_resize: Callable[[], object]
    ) -> Iterator[None]:
        """Pass each key to ``on_key``. Restores the terminal even on ctrl-c or SIGTERM."""
        before, descriptor = termios.tcgetattr(sys.stdin), sys.stdin.fileno()
        handlers = {number: signal.getsignal(number) for number in (*ENDING, signal.SIGWINCH)}
        stopped = threading.Event()
        reader = threading.Thread(target=_read, args=(descriptor, on_key, stopped), daemon=True)
        try:
            for number in ENDING:
                signal.signal(number, _leave)
            signal.signal(signal.SIGWINCH, lambda *_: on_resize())
            _set_up(descriptor)
            self._write(TAKE_OVER)
            reader.start()
            yield
        finally:
            stopped.set()
            with suppress(OSError, termios.error):  # the terminal may be gone already
                termios.tcsetattr(sys.stdin, termios.TCSAFLUSH, before)
                self._write(GIVE_BACK)
            for number, handler in handlers.items():
                signal.signal(number, handler)

    def _write(self, text: str) -> None:
        sys.stdout.write(text.encode(self._encoding, "replace").decode(self._encoding))
        sys.stdout.flush()


ENDING = (signal.SIGTERM, signal.SIGHUP)


def _leave(number: int, _frame: FrameType | None) -> None:
    sys.exit(128 + number)


def _set_up(descriptor: int) -> None:
    """Unbuffered input without echo. Disables ctrl-z, which would not restore the screen."""
    tty.setcbreak(descriptor)
    settings = termios.tcgetattr(descriptor)
    settings[6][termios.VSUSP] = b"\0"
    termios.tcsetattr(descriptor, termios.TCSANOW, settings)


def _read(descriptor: int, on_key: Callable[[str], object], stopped: threading.Event) -> None:
    waiting = ""
    while not stopped.is_set():
        ready, _, _ = select.select([descriptor], [], [], SPLIT_S if waiting else LOOK_S)
        if ready:
            got = os.read(descriptor, 1024)
            if not got:
                return
            keys, waiting = keys_of(waiting + got.decode(errors="replace"))
        else:
            keys, waiting = ["esc"] if waiting.startswith(ESCAPE) else [], ""
        for key in keys:
            on_key(key)
