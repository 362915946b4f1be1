"""A second engine for `lincheck`, to compare `jit` with: Wing and Gong's depth-first search, with
Lowe's memoisation."""

from __future__ import annotations

from collections.abc import Sequence

from tests.harness.linearizability import INF, HistoryOp, Model, State


def wgl(ops: Sequence[HistoryOp], model: Model, init: State) -> list[HistoryOp] | None:
    """None if a valid order exists, else the operations around the first that could not be
    placed."""
    ops = sorted(ops, key=lambda o: o.call)
    need = sum(1 << i for i, o in enumerate(ops) if o.ret != INF)
    by_ret = sorted((o.ret, i) for i, o in enumerate(ops) if o.ret != INF)
    seen: set[tuple[int, int, State]] = set()
    best = 0
    # a frame: state, set of placed operations, index of the first unplaced return, lowest unplaced
    stack: list[tuple[State, int, int, int]] = [(init, 0, 0, 0)]
    while stack:
        state, done, r, low = stack.pop()
        if done & need == need:
            return None
        while done >> by_ret[r][1] & 1:
            r += 1
        while done >> low & 1:
            low += 1
        best = max(best, r)
        stack.extend(_next_frames(ops, model, (state, done, r, low), by_ret[r][0], seen))
    t = by_ret[best][0]
    return [o for o in ops if o.call <= t <= o.ret]


def _next_frames(
    ops: Sequence[HistoryOp],
    model: Model,
    frame: tuple[State, int, int, int],
    limit: float,
    seen: set[tuple[int, int, State]],
) -> list[tuple[State, int, int, int]]:
    state, done, r, low = frame
    found: list[tuple[float, State, int]] = []
    i = low
    # only operations called before the earliest open return can come next
    while i < len(ops) and ops[i].call <= limit:
        if not done >> i & 1:
            ok, after = model(state, ops[i])
            if ok and not (ops[i].ret == INF and after == state):
                placed = done | 1 << i
                key = (placed >> low, low, after)  # the window, not the whole history
                if key not in seen:
                    seen.add(key)
                    found.append((ops[i].ret, after, placed))
        i += 1
    found.sort(key=lambda f: -f[0])  # the earliest return is tried first
    return [(after, placed, r, low) for _, after, placed in found]
