"""The shell of `top`: key presses, refreshes and results arrive in one inbox."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tiercluster.cli.admin_connection import look_through
from tiercluster.cli.session import AdminLike
from tiercluster.cli.status import headline, notes
from tiercluster.cluster.errors import TierclusterError
from tiercluster.node.health.view import View
from tiercluster.node.inbox import Inbox

from .deeds import DEEDS, Deed, Done, carry_out
from .model import BINDINGS, QUIT, Binding, InputMode, Model, Order, press
from .painting import paint
from .rows import lookups_per_s, rows_of
from .terminal import Terminal

MAX_NEWS = 1000
MAX_DEEDS = 8  # at the same time
LEAVE_S = 2.0  # grace period on exit for a pending refresh or order


@dataclass(frozen=True, slots=True)
class Pressed:
    key: str


@dataclass(frozen=True, slots=True)
class Resized:
    """The terminal was resized."""


@dataclass(frozen=True, slots=True)
class Looked:
    """The result of one refresh; ``trouble`` is set if no member answered."""

    at: float
    view: View | None = None
    trouble: str = ""


News = Pressed | Resized | Looked | Done


@dataclass(slots=True)
class Screen:
    """Shows the cluster until the user quits. Refreshes and orders run in background threads, so a
    hung node never blocks the keyboard. ``facts``: extra lines above the table."""

    admin: AdminLike
    terminal: Terminal
    interval_s: float
    bindings: Sequence[Binding] = BINDINGS
    deeds: Mapping[str, Deed] = field(default_factory=lambda: DEEDS)
    facts: Callable[[], Sequence[str]] = tuple
    _news: Inbox[News] = field(default_factory=lambda: Inbox(MAX_NEWS))
    _stopped: threading.Event = field(default_factory=threading.Event)
    _wanted: threading.Event = field(default_factory=threading.Event)
    _threads: list[threading.Thread] = field(default_factory=list)
    _last: Looked | None = None

    def run(self, looks: int | None = None) -> None:
        """Return when the user quits, or after ``looks`` refreshes."""
        tell = self._news.tell
        try:
            with (
                self._news.woken_by_signals(),
                self.terminal.taken_over(lambda k: tell(Pressed(k)), lambda: tell(Resized())),
            ):
                self._start(self._look)
                self._loop(looks)
        finally:
            self._stopped.set()
            self._wanted.set()
            until = time.monotonic() + LEAVE_S
            for thread in self._threads:
                thread.join(max(0.0, until - time.monotonic()))

    def _loop(self, looks: int | None) -> None:
        model = Model(self.bindings)
        while True:
            self.terminal.show(paint(model, *self.terminal.size))
            match self._news.take():
                case Pressed(key):
                    model, order = press(model, key)
                    if order == QUIT:
                        return
                    model = self._ordered(model, order)
                case Looked() as looked:
                    looks = None if looks is None else looks - 1
                    if looks == 0:
                        return
                    model = self._seen(model, looked)
                case Done(said, page):
                    self._wanted.set()
                    model = replace(model, said=said)
                    if page and model.mode is InputMode.LIST:
                        model = replace(model, mode=InputMode.PAGE, page=page, top=0)

    # --- the threads ----------------------------------------------------------------------------

    def _start(self, work: Callable[[], None]) -> None:
        thread = threading.Thread(target=work, daemon=True)
        self._threads = [*(t for t in self._threads if t.is_alive()), thread]
        thread.start()

    def _look(self) -> None:
        while not self._stopped.is_set():
            self._wanted.clear()
            try:
                view = look_through(self.admin)
                self._news.tell(Looked(time.monotonic(), view))
            except TierclusterError as error:
                self._news.tell(Looked(time.monotonic(), trouble=f"no member answers: {error}"))
            self._wanted.wait(self.interval_s)

    def _ordered(self, model: Model, order: Order | None) -> Model:
        if order is None:
            return model
        if sum(thread.is_alive() for thread in self._threads) > MAX_DEEDS:
            return replace(model, said="too much at once: wait for the earlier commands")
        self._start(lambda: self._carry_out(order))
        return model

    def _carry_out(self, order: Order) -> None:
        self._news.tell(carry_out(self.admin, order, self.deeds))

    def _seen(self, model: Model, looked: Looked) -> Model:
        if looked.view is None:
            return replace(model, notes=(looked.trouble, *self.facts()))
        last, self._last = self._last, looked
        rates: dict[str, float] = {}
        if last is not None and last.view is not None:
            rates = lookups_per_s(last.view, looked.view, looked.at - last.at)
        return replace(
            model,
            headline=headline(looked.view),
            notes=(*self.facts(), *notes(looked.view)),
            rows=rows_of(looked.view, rates),
        )
