"""Checks that recorded answers are linearizable, key by key, with the semantics of a cache.

It knows what the cluster promises, not how it works, so it shares none of its mistakes.

A history is a list of calls. ``ret=INF`` means the outcome is unknown (a time-out, a crash): the
operation may take effect at any moment after its call, or never.

    f       arg           out            effect
    "w"     value         -              the key holds value
    "r"     -             value or None  none; None is a miss
    "c"     (old, new)    bool           the key holds new if it held old
    "d"     -             -              the key is gone
    "i"     (by, first)   number         the key holds number: old value + by, or first if gone
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

INF = float("inf")
MAX_CONFIGURATIONS = 200_000
_CALL = 0
_RETURN = 1

State = Any  # what a key holds: any hashable value, or None


class HistoryOp(NamedTuple):
    """One call of one client; ``call`` and ``ret`` are seconds on one monotonic clock."""

    client: int
    key: str | int
    f: str
    arg: Any
    out: Any
    call: float
    ret: float


Model = Callable[[State, HistoryOp], tuple[bool, State]]
Engine = Callable[[Sequence[HistoryOp], Model, State], list[HistoryOp] | None]


class TooConcurrent(RuntimeError):
    """More configurations than MAX_CONFIGURATIONS: the history cannot be judged."""


def register(state: State, op: HistoryOp) -> tuple[bool, State]:
    """Return whether ``op`` could give its answer in ``state``, and the state after it."""
    match op.f:
        case "w":
            return True, op.arg
        case "d":
            return True, None
        case "r":
            return op.ret == INF or op.out == state, state
        case "c":
            hit = state == op.arg[0]
            return op.ret == INF or hit == op.out, op.arg[1] if hit else state
        case "i":
            by, first = op.arg
            after = first if state is None else state + by
            return op.ret == INF or op.out == after, after
    raise ValueError(f"no operation {op.f!r}")


def cache(state: State, op: HistoryOp) -> tuple[bool, State]:
    """Apply an operation to a cache entry, and return whether it is legal and the new state.

    A cache may forget: a miss is always right and proves nothing, but a hit must be linearizable.
    For the same reason a compare-and-set may fail, and a counter may start again. Each increment
    brings a start value that no other call uses.
    """
    if op.f == "i" and op.ret != INF and op.out == op.arg[1]:
        return True, op.out
    if op.f == "r" and op.out is None:
        return True, state
    if op.f == "c" and op.out is False:
        return True, state
    return register(state, op)


def jit(ops: Sequence[HistoryOp], model: Model, init: State) -> list[HistoryOp] | None:
    """Search for a valid order of the operations.

    Returns None if one exists, or else the operations around the first that could not be placed.

    Searches breadth first over the configurations at each return, which is linear in the length for
    bounded concurrency. Raises TooConcurrent above MAX_CONFIGURATIONS.
    """
    steps = sorted(
        [(o.call, _CALL, i) for i, o in enumerate(ops)]
        + [(o.ret, _RETURN, i) for i, o in enumerate(ops) if o.ret != INF]
    )
    pending: set[int] = set()
    configs: set[tuple[frozenset[int], State]] = {(frozenset(), init)}
    for _, kind, i in steps:
        if kind == _CALL:
            pending.add(i)
            continue
        configs = _returned(ops, model, configs, pending, i)
        pending.discard(i)
        if not configs:
            return [ops[j] for j in sorted(pending | {i})]
    return None


def _returned(
    ops: Sequence[HistoryOp],
    model: Model,
    configs: set[tuple[frozenset[int], State]],
    pending: set[int],
    i: int,
) -> set[tuple[frozenset[int], State]]:
    """Return the configurations in which operation i, which returns now, has been placed."""
    out: set[tuple[frozenset[int], State]] = set()
    todo = list(configs)
    seen = set(configs)
    while todo:
        placed, state = todo.pop()
        if i in placed:
            out.add((placed - {i}, state))
            continue
        for j in _unlike(ops, pending - placed):
            ok, after = model(state, ops[j])
            if not ok or (j != i and after == state and ops[j].ret == INF):
                continue
            config = (placed | {j}, after)
            if config not in seen:
                seen.add(config)
                todo.append(config)
        if len(seen) > MAX_CONFIGURATIONS:
            raise TooConcurrent(f"over {MAX_CONFIGURATIONS} configurations")
    return out


def _unlike(ops: Sequence[HistoryOp], open_: Iterable[int]) -> Iterable[int]:
    """Keep only one of several equal operations of unknown outcome.

    It makes no difference which of them took effect.
    """
    alike: dict[State, int] = {}
    for i in open_:
        op = ops[i]
        alike[(op.f, op.arg) if op.ret == INF else i] = i
    return alike.values()


def prune(ops: Sequence[HistoryOp]) -> list[HistoryOp]:
    """Drop the operations that can prove nothing.

    These are reads without an answer, and writes of unknown outcome whose value was never read.
    (Values are unique; with a compare-and-set the writes stay.) Otherwise a few dozen time-outs on
    one key would blow up the search.
    """
    ops = [o for o in ops if not (o.f == "r" and o.ret == INF)]
    if any(o.f == "c" for o in ops):
        return ops
    read = {o.out for o in ops if o.f == "r"}
    return [o for o in ops if o.ret != INF or (o.arg if o.f == "w" else None) in read]


def prune_cache(ops: Sequence[HistoryOp]) -> list[HistoryOp]:
    """Prune like `prune`, for the model `cache`, where deletes and misses prove nothing.

    An operation of unknown outcome stays only if a client saw a value that it may have left. An
    increment of unknown outcome may also have started the counter, so a write is added beside it.
    Both may then take effect, which is slightly too lenient but never too strict.
    """
    answered = [o for o in ops if o.ret != INF and not _says_nothing(o)]
    open_ = [o for o in ops if o.ret == INF and o.f in "wci"]
    open_ += [o._replace(f="w", arg=o.arg[1]) for o in open_ if o.f == "i"]
    open_ = [o._replace(arg=(o.arg[0], None)) if o.f == "i" else o for o in open_]
    seen = {value for o in answered for value in _needed_by(o)}
    for _ in open_:
        seen |= {value for o in open_ for value in _needed_by(o, seen)}
    return answered + [o for o in open_ if o.f == "i" or _left_by(o) in seen]


def _says_nothing(op: HistoryOp) -> bool:
    return (op.f == "r" and op.out is None) or (op.f == "c" and not op.out)


def _left_by(op: HistoryOp) -> State:
    return op.arg[1] if op.f == "c" else op.arg


def _needed_by(op: HistoryOp, seen: Iterable[State] = ()) -> list[State]:
    """Return the values that the key may have held just before ``op``, judging by its answer.

    If there is no answer, return the values from which ``op`` would have left one of ``seen``.
    """
    match op.f:
        case "r":
            return [op.out]
        case "c":
            return [op.arg[0]] if op.ret != INF or op.arg[1] in set(seen) else []
        case "i" if op.ret != INF:
            return [] if op.out == op.arg[1] else [op.out - op.arg[0]]
        case "i":
            return [value - op.arg[0] for value in seen if isinstance(value, int)]
    return []


def check(
    history: Iterable[HistoryOp], model: Model = cache, init: State = None, engine: Engine = jit
) -> tuple[str | int, list[HistoryOp]] | None:
    """Return None if the history is linearizable, else the key and the operations that clash."""
    pruned = prune_cache if model is cache else prune
    for key, ops in _by_key(history).items():
        clash = engine(pruned(ops), model, init)
        if clash is not None:
            return key, clash
    return None


def _by_key(history: Iterable[HistoryOp]) -> dict[str | int, list[HistoryOp]]:
    keys: dict[str | int, list[HistoryOp]] = defaultdict(list)
    for op in history:
        keys[op.key].append(op)
    return keys
