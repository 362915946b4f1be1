"""Splits the result of a batched function into one row for each item, and joins rows again.

A row is the name of the result's type and the item's share of it, because a call whose items all
hit must return the type that the function would. The share of an array keeps its first axis.
"""

from __future__ import annotations

from collections.abc import Sequence, Sized
from importlib import import_module
from typing import Any, Final

Row = list[Any]

SEQUENCES: Final = {"builtins.list": list, "builtins.tuple": tuple}
ARRAY: Final = "numpy.ndarray"
TENSOR: Final = "torch.Tensor"
KINDS: Final = (*SEQUENCES, ARRAY, TENSOR)


def _kind_of(value: Any) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}"


def length(value: Any) -> int | None:
    """That of a sequence, an array or a column; None for anything else."""
    has_rows = _kind_of(value) in KINDS or type(value).__name__ in ("Series", "Index")
    is_sized = has_rows and isinstance(value, Sized) and getattr(value, "ndim", 1) != 0
    return len(value) if is_sized else None


def split(result: Any, count: int, function: str) -> list[Row]:
    """TypeError or ValueError unless the result has ``count`` rows."""
    kind = _kind_of(result)
    if kind not in KINDS or not getattr(result, "ndim", 1):
        raise TypeError(
            f"{function} returned a {type(result).__name__}; a batched function must return a "
            "list, a tuple, a numpy array or a tensor, with one element or row for each item"
        )
    if len(result) != count:
        raise ValueError(f"{function} returned {len(result)} results for {count} items")
    if kind in SEQUENCES:
        return [[kind, one] for one in result]
    # Copies, because the function may fill the same array again for the next batch.
    shares = (result[at : at + 1] for at in range(count))
    return [[kind, one.copy() if kind == ARRAY else one.clone()] for one in shares]


def is_row(value: Any) -> bool:
    """False for what something else has stored under a custom key."""
    return type(value) is list and len(value) == 2 and type(value[0]) is str and value[0] in KINDS


def element(row: Row) -> Any:
    """What indexing the result would give."""
    return row[1] if row[0] in SEQUENCES else row[1][0]


def join(rows: Sequence[Row], function: str) -> Any:
    """ValueError if the rows, which may come from different batches, do not fit together."""
    kind, shares = rows[0][0], [row[1] for row in rows]
    if len(kinds := {row[0] for row in rows}) > 1:
        raise ValueError(f"{function} must return one type for all batches, not {sorted(kinds)}")
    if kind in SEQUENCES:
        return SEQUENCES[kind](shares)
    if len({one.shape for one in shares}) > 1:
        raise ValueError(
            f"{function} returned rows of different shapes for different batches. An item's result "
            "must not depend on the other items: pad to a fixed length, or return a list"
        )
    return import_module(kind.partition(".")[0]).concatenate(shares)
