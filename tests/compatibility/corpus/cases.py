"""What a case of the corpus is, and the data that the cases share."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy
import pandas

VARIANTS = (0, 1)
SERVICE = "CORPUS_SERVICE"  # the variable with the URL of `service`
SECRET = "CORPUS_SECRET"  # and that with the secret for the cluster; `local` makes its own


class Case(NamedTuple):
    """One function to cache.

    Attributes:
        call: Calls the decorated function with the arguments of one of `VARIANTS`.
        view: Uses the result, and returns the plain values, arrays and tables to compare.
    """

    function: Callable[..., Any]
    call: Callable[[Callable[..., Any], int], Any]
    view: Callable[[Any], Any] = lambda result: result

    @property
    def name(self) -> str:
        return self.function.__name__


def normal(seed: int, *shape: int) -> Any:
    return numpy.random.default_rng(seed).standard_normal(shape)


def classes(seed: int) -> tuple[Any, Any]:
    features = normal(seed, 80, 4)
    return features, (features.sum(axis=1) > 0).astype(int)


def sales(seed: int) -> Any:
    days = pandas.date_range("2026-01-01", periods=60)
    price = normal(seed, 60).round(2) + 9
    sold = (normal(seed + 9, 60) * 3 + 40 - price).round()
    return pandas.DataFrame(
        {"day": days, "shop": ["east", "west"] * 30, "price": price, "sold": sold}
    )


def write_inputs(directory: Path) -> None:
    for n in VARIANTS:
        sales(n).to_csv(directory / f"sales{n}.csv", index=False)
        sales(n).to_parquet(directory / f"sales{n}.parquet")
        (directory / f"genes{n}.fasta").write_text(f">first\nATGGCC{'AAA' * n}\n>second\nATGTGA\n")
        (directory / f"settings{n}.yaml").write_text(f"start: 2026-01-01\nrates: [{n}, 2.5]\n")
        (directory / f"photo{n}.ppm").write_bytes(b"P6 4 4 255\n" + bytes(range(n, n + 48)))
