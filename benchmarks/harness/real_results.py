"""Results that data teams cache, made from public data that comes with Python packages.

The `tables` describe flights, the texts are Python's own library, and the images are from sklearn.
"""

from __future__ import annotations

import sysconfig
import textwrap
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
from scipy.sparse import issparse
from sklearn.datasets import load_digits, load_sample_image
from sklearn.decomposition import TruncatedSVD
from sklearn.ensemble import ExtraTreesClassifier
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.preprocessing import PolynomialFeatures

from .tables import flights, path_of

PASSAGE_LINES = 12
SOURCE_FILES = 150


def delays_by_route() -> pd.DataFrame:
    groups = flights().groupby(["origin", "dest", "month"], observed=True)
    return groups[["dep_delay", "arr_delay"]].describe().reset_index()


def weather() -> pl.DataFrame:
    path = path_of("weather.csv")
    return pl.read_csv(path, null_values="NA", try_parse_dates=True, infer_schema_length=None)


def weather_records() -> list[dict[str, Any]]:
    return weather().with_columns(pl.col("time_hour").cast(pl.String)).to_dicts()


@cache
def passages() -> list[str]:
    """Return source files in pieces of a few lines, as they would be indexed for a search."""
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))[:SOURCE_FILES]
    lines = [line for path in paths for line in path.read_text("utf-8").splitlines(keepends=True)]
    starts = range(0, len(lines), PASSAGE_LINES)
    return [textwrap.dedent("".join(lines[start : start + PASSAGE_LINES])) for start in starts]


def token_ids() -> list[list[int]]:
    ids: dict[str, int] = {}
    return [[ids.setdefault(word, len(ids)) for word in text.split()] for text in passages()]


@cache
def tf_idf() -> Any:
    return TfidfVectorizer(ngram_range=(1, 2), dtype=np.float32).fit_transform(passages())


def embeddings() -> np.ndarray:
    return TruncatedSVD(128, n_iter=1, random_state=0).fit_transform(tf_idf())


def features() -> np.ndarray:
    return PolynomialFeatures().fit_transform(load_digits().data.astype(np.float32))


def fitted_model() -> ExtraTreesClassifier:
    return ExtraTreesClassifier(random_state=0).fit(*load_digits(return_X_y=True))


RESULTS: dict[str, Callable[[], Any]] = {
    "pandas table of flights": flights,
    "Small pandas table": delays_by_route,
    "Polars table of weather": weather,
    "List of records": weather_records,
    "List of texts": passages,
    "Lists of token IDs": token_ids,
    "Sparse TF-IDF matrix": tf_idf,
    "Embeddings": embeddings,
    "Feature matrix": features,
    "Fitted forest": fitted_model,
    "Photo": lambda: load_sample_image("china.jpg"),
}


def are_equal(first: Any, second: Any) -> bool:
    """Return whether two of these results have the same type and contents."""
    if type(first) is not type(second):
        return False
    if isinstance(first, pd.DataFrame | pl.DataFrame):
        return bool(first.equals(second))
    if isinstance(first, np.ndarray):
        return np.array_equal(first, second)
    if issparse(first):
        return bool((first != second).nnz == 0)
    if isinstance(first, ExtraTreesClassifier):
        images = load_digits().data[:100] + 1
        return np.array_equal(first.predict_proba(images), second.predict_proba(images))
    return bool(first == second)
