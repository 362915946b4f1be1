"""The state of `top`, and how each key changes it. Pure.

    LIST ── / ──> FILTER ── enter, esc ──> LIST        typed letters narrow the list
    LIST ── d ──> ASK ── y: the order is given ──> LIST    any other key: it is not
    LIST ── w, ? ──> PAGE ── q, esc, enter ──> LIST        arrows move the text

`press` takes a key and returns the next model, and an order if there is something to do.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from tiercluster.units import short_size

from .rows import COLUMNS, Row, shown

PAGE_ROWS = 10
MAX_FILTER = 40  # letters


class InputMode(Enum):
    LIST = auto()
    FILTER = auto()
    ASK = auto()
    PAGE = auto()


@dataclass(frozen=True, slots=True)
class Order:
    """Something to do with a tier; ``kind`` is a name that the shell knows."""

    kind: str
    ref: str


QUIT = Order("quit", "")


@dataclass(frozen=True, slots=True)
class Model:
    """``chosen``: the ref under the cursor. ``notes``: lines above the table. ``said``: the result
    of the last order. ``asked``: the order awaiting confirmation. ``page``: a text in front of the
    list, from line ``top`` on."""

    bindings: Sequence[Binding]
    headline: str = "asking the cluster ..."
    notes: tuple[str, ...] = ()
    rows: tuple[Row, ...] = ()
    chosen: str = ""
    sort: int = 0
    is_reversed: bool = False
    wanted: str = ""
    mode: InputMode = InputMode.LIST
    said: str = ""
    asked: Order | None = None
    question: str = ""
    page: tuple[str, ...] = ()
    top: int = 0

    @property
    def shown(self) -> tuple[Row, ...]:
        return shown(self.rows, self.wanted, self.sort, self.is_reversed)

    @property
    def row(self) -> Row | None:
        """The chosen row; the first one if that is not shown."""
        rows = self.shown
        return next((row for row in rows if row.ref == self.chosen), rows[0] if rows else None)


Stepped = tuple[Model, Order | None]


@dataclass(frozen=True, slots=True)
class Binding:
    """``label`` appears in the last line of the screen, ``help`` on the help page."""

    keys: tuple[str, ...]
    label: str
    help: str
    act: Callable[[Model], Stepped]


def press(model: Model, key: str) -> Stepped:
    """Apply a key press in the current mode."""
    match model.mode:
        case InputMode.LIST:
            binding = next((b for b in model.bindings if key in b.keys), None)
            return binding.act(replace(model, said="")) if binding else (model, None)
        case InputMode.FILTER:
            return _typed(model, key), None
        case InputMode.ASK:
            calm = replace(model, mode=InputMode.LIST, asked=None, question="")
            return (calm, model.asked) if key in "yY" else (replace(calm, said="not done"), None)
        case InputMode.PAGE:
            return _read(model, key), None


def _typed(model: Model, key: str) -> Model:
    match key:
        case "enter":
            return replace(model, mode=InputMode.LIST)
        case "esc":
            return replace(model, mode=InputMode.LIST, wanted="")
        case "backspace":
            return replace(model, wanted=model.wanted[:-1])
        case _:
            return replace(model, wanted=(model.wanted + key * (len(key) == 1))[:MAX_FILTER])


STEPS = {
    "up": -1, "k": -1, "down": 1, "j": 1, "page up": -PAGE_ROWS, "page down": PAGE_ROWS,
    " ": PAGE_ROWS, "home": -(10**6), "g": -(10**6), "end": 10**6, "G": 10**6,
}  # fmt: skip


def _read(model: Model, key: str) -> Model:
    if key in STEPS:
        top = min(max(0, model.top + STEPS[key]), max(0, len(model.page) - 1))
        return replace(model, top=top)
    return replace(model, mode=InputMode.LIST, page=(), top=0)


# --- the actions of the bindings ----------------------------------------------------------------


def moves(rows: int) -> Callable[[Model], Stepped]:
    def move(model: Model) -> Stepped:
        refs = [row.ref for row in model.shown]
        if not refs or model.row is None:
            return model, None
        at = min(max(0, refs.index(model.row.ref) + rows), len(refs) - 1)
        return replace(model, chosen=refs[at]), None

    return move


def sorts(step: int) -> Callable[[Model], Stepped]:
    return lambda m: (replace(m, sort=(m.sort + step) % len(COLUMNS), is_reversed=False), None)


def orders(kind: str) -> Callable[[Model], Stepped]:
    """An action that applies to the chosen tier immediately."""

    def order(model: Model) -> Stepped:
        if model.row is None:
            return model, None
        said = f"{kind} {model.row.ref} ..."
        return replace(model, said=said), Order(kind, model.row.ref)

    return order


def asks(kind: str, what: Callable[[Row], str]) -> Callable[[Model], Stepped]:
    """An action that asks for confirmation first."""

    def ask(model: Model) -> Stepped:
        if model.row is None:
            return model, None
        order = Order(kind, model.row.ref)
        return replace(model, mode=InputMode.ASK, asked=order, question=what(model.row)), None

    return ask


def _drain_means(row: Row) -> str:
    held = (
        f"Its {row.entries:,} entries ({short_size(row.bytes)}) are"
        if row.is_known
        else "Its data is"
    )
    return f"Drain {row.ref}? {held} moved, and nothing new is placed there until it is restored."


def _help(model: Model) -> Stepped:
    names = [", ".join(b.keys).replace(" ,", "space,").removesuffix(" ") for b in model.bindings]
    lines = [f"{name:<20} {b.help}" for name, b in zip(names, model.bindings, strict=True)]
    return replace(model, mode=InputMode.PAGE, page=tuple(lines)), None


BINDINGS = (
    Binding(("up", "k"), "", "the tier above", moves(-1)),
    Binding(("down", "j"), "", "the tier below", moves(1)),
    Binding(("page up",), "", "ten tiers up", moves(-PAGE_ROWS)),
    Binding((" ", "page down"), "", "ten tiers down", moves(PAGE_ROWS)),
    Binding(("home", "g"), "", "the first tier", moves(-(10**6))),
    Binding(("end", "G"), "", "the last tier", moves(10**6)),
    Binding(
        ("d",), "drain", "take the tier out of service; asks first", asks("drain", _drain_means)
    ),
    Binding(("r",), "restore", "put it back, through probes", orders("restore")),
    Binding(("p",), "probe", "write, read and delete an entry there now", orders("probe")),
    Binding(("w", "enter"), "why", "the decisions about it, with their evidence", orders("why")),
    Binding(("s", "right"), "sort", "sort by the next column", sorts(1)),
    Binding(("left",), "", "sort by the previous column", sorts(-1)),
    Binding(
        ("i",),
        "",
        "reverse the sort order",
        lambda m: (replace(m, is_reversed=not m.is_reversed), None),
    ),
    Binding(
        ("/",),
        "filter",
        "filter by tier or state",
        lambda m: (replace(m, mode=InputMode.FILTER, wanted=""), None),
    ),
    Binding(("?", "h"), "help", "this page", _help),
    Binding(("q",), "quit", "quit (or ctrl-c)", lambda m: (m, QUIT)),
)
