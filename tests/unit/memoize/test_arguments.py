"""The arguments of cached functions, the options that say how they count, and the switches."""

from __future__ import annotations

import functools
import io
import json
import operator
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy
import pandas
import polars
import pyarrow
import pyarrow.compute
import pytest
import scipy.special
from sklearn import ensemble, metrics
from sklearn.compose import make_column_selector, make_column_transformer
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import Ridge
from sklearn.model_selection import GridSearchCV, KFold
from sklearn.neighbors import KNeighborsRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, OneHotEncoder

from tests.harness.projects import Project, fill
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client, cached_off, cached_refresh
from tiercluster.contrib.settings import client_arguments
from tiercluster.errors import SerializationError
from tiercluster.memoize.keys.function_keys import FunctionKeys


class Shop:
    def __init__(self, id: int) -> None:
        self.id, self.rows = id, iter(())


class Branch(Shop):
    def __cache_key__(self) -> int:
        return self.id


def fitted(model: Any, n: int) -> Any:
    return model.fit([[0], [1], [2], [3]], [0, 1, 2, 3 + n])


def at(position: int) -> io.BytesIO:
    (stream := io.BytesIO(b"ab")).seek(position)
    return stream


MAKERS: dict[str, Callable[[int], Any]] = {
    "function of numpy": lambda n: (numpy.mean, numpy.median)[n],
    "ufunc": lambda n: (numpy.expm1, scipy.special.expm1)[n],
    "method of a ufunc": lambda n: (numpy.add, numpy.maximum)[n].reduce,
    "method": lambda n: (str.lower, bytes.lower)[n],
    "method of pandas": lambda n: (pandas.Series.mean, pandas.DataFrame.mean)[n],
    "classmethod": lambda n: (pandas.DataFrame.from_dict, pandas.DataFrame.from_records)[n],
    "metric": lambda n: (metrics.f1_score, metrics.r2_score)[n],
    "scorer": lambda n: metrics.make_scorer(metrics.fbeta_score, beta=n),
    "class": lambda n: (Ridge, KFold)[n],
    "getter": operator.itemgetter,
    "vectorized": lambda n: numpy.vectorize(abs, otypes="if"[n]),
    "estimator": Ridge,
    "fitted": lambda n: fitted(Ridge(), n),
    "forest": lambda n: fitted(
        ensemble.RandomForestRegressor(1, bootstrap=False, random_state=0), n
    ),
    "boosting": lambda n: fitted(
        ensemble.GradientBoostingRegressor(n_estimators=1, random_state=0), n
    ),
    "neighbors": lambda n: fitted(KNeighborsRegressor(1), n),
    "vectorizer": lambda n: TfidfVectorizer(stop_words=["the"]).fit([f"word{n}"]),
    "search": lambda n: GridSearchCV(Ridge(), {"alpha": [1]}, cv=KFold(2 + n)),
    "pipeline": lambda n: make_pipeline(
        make_column_transformer((OneHotEncoder(), make_column_selector(dtype_include=object))),
        FunctionTransformer(lambda x: x + n),
    ),
    "expression": lambda n: polars.col("a").is_in([*range(99), n, *range(99)]),
    "conditional": lambda n: polars.when(polars.col("a") > n).then(1),
    "selector": lambda n: polars.selectors.starts_with(f"{n}"),
    "schema of polars": lambda n: polars.Schema(
        {"a": polars.List(polars.Enum([f"{n}"])), "b": polars.Int8, "c": polars.Categorical()}
    ),
    "schema of Arrow": lambda n: pyarrow.schema([("a", "int8")], metadata={"n": f"{n}"}),
    "type of Arrow": lambda n: pyarrow.timestamp(("s", "ms")[n]),
    "scalar of Arrow": pyarrow.scalar,
    "filter of Arrow": lambda n: pyarrow.compute.field("a") > n,
    "dtype of pandas": lambda n: pandas.CategoricalDtype([*range(2, 99), n, *range(99, 200)]),
    "hint": lambda n: (int, str)[n] | None,
    "BytesIO": lambda n: io.BytesIO(bytes(n)),
    "its position": at,
    "StringIO": lambda n: io.StringIO("a" * n),
    "LazyFrame": lambda n: polars.LazyFrame({"a": [1]}).head(n),
    "generator": numpy.random.default_rng,
    "function in a ufunc": lambda n: numpy.frompyfunc((at, abs)[n], 1, 1),
    "options of a ufunc": lambda n: numpy.frompyfunc(at, 1, 1 + n),
    "own key": lambda n: [Branch(n)],
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("what", MAKERS)
def test_everyday_arguments_share_a_key_only_if_they_are_alike(what: str) -> None:
    keys = FunctionKeys(lambda x: x, None, (), None)
    one, same, other = (keys.key((value,), {}) for value in list(map(MAKERS[what], (0, 0, 1))))
    assert one == same != other


@pytest.mark.parametrize(
    "value",
    [
        polars.col("a").map_batches(fitted),
        polars.scan_csv("https://example.com/a.csv"),
        polars.scan_csv(io.BytesIO(b"a")),
        Ridge(iter(())),
        Shop(1),
    ],
    ids=range(5),
)
def test_an_argument_with_hidden_state_is_refused(value: Any) -> None:
    with pytest.raises(SerializationError, match="argument 'x'"):
        FunctionKeys(lambda x: x, None, (), None).key((value,), {})


def test_a_fitted_model_has_the_key_of_its_cached_copy() -> None:
    search = fitted(GridSearchCV(Ridge(), {"alpha": [1, 2]}, cv=2), 0)
    keys = FunctionKeys(lambda x: x, None, (), None)
    assert keys.key((search,), {}) == keys.key((pickle.loads(pickle.dumps(search, 5)),), {})


def test_the_frames_of_callbacks_count_with_their_names(cache: Client) -> None:
    name = cache.cached(lambda part: str(part.name))
    frame = pandas.DataFrame({"k": ["a", "b"], "v": [1, 1]}, index=[0, 0])
    assert list(frame.groupby("k")[["v"]].apply(name)) == ["a", "b"]
    assert list(frame.groupby("k")["v"].apply(name)) == ["a", "b"]
    assert list(frame.apply(name)) == ["k", "v"]
    assert list(frame.apply(cache.cached(lambda row: row.k), axis=1)) == ["a", "b"]
    assert list(frame.v.rolling(1).apply(cache.cached(lambda part: part.sum()))) == [1, 1]


def test_scalars_of_numpy_fill_a_template_like_those_of_python() -> None:
    keys = FunctionKeys(lambda x: x, "k:{x}", (), None)
    for value in (7, 0.5, True, "7"):
        assert keys.key(tuple(numpy.array([value])), {}) == keys.key((value,), {})


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_an_ignored_argument_does_not_count(cache: Client, is_wrapped: bool) -> None:
    def fit(size: int, verbose: object = False, depth: int = 1) -> None: ...

    wrapper = functools.wraps(fit)(lambda *args, **kwargs: fit(*args, **kwargs))
    key = cache.cached(ignore=["verbose"])(wrapper if is_wrapped else fit).key_for
    assert key(1) == key(1, object()) == key(1, verbose=True) != key(2)
    assert key(1, True, 2) != key(1, True, 3)


@pytest.mark.parametrize("option", ["ignore=['self']", "hash_by={object: lambda _: 0}"])
def test_the_code_of_self_counts_even_if_its_state_does_not(project: Project, option: str) -> None:
    program = """
        from caches import cache

        class Shop:
            @cache.cached($option)
            def price(self):
                return self.net()

            def net(self):
                return $n
    """
    assert [project.load(program, option=option, n=n).Shop().price() for n in (1, 2)] == [1, 2]


def test_hash_by_says_what_identifies_an_object(cache: Client, tmp_path: Path) -> None:
    rules = {Shop: lambda shop: shop.id % 2, list: len, Path: str}
    key = cache.cached(hash_by=rules)(lambda x: x).key_for
    assert key({"a": Shop(1)}) == key({"a": Shop(3)}) != key({"a": Shop(2)})
    assert len({key(Shop(1)), key(Branch(1)), key(1), key([0])}) == 4
    assert key([1]) == key([2])
    assert key(numpy.array([1], object)) != key(numpy.array([2], object))
    before = key(tmp_path)
    (tmp_path / "new").touch()
    assert key(tmp_path) == before


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"ignore": ["y"]}, "not a parameter"),
        ({"ignore": "x"}, "a list of names"),
        ({"hash_by": {"Shop": id}}, "map classes"),
        ({"key": "k", "ignore": ["x"]}, "cannot be combined"),
        ({"depends_on": "a.csv"}, "must be a list"),
        ({"depends_on": ["s3://a"]}, "cannot check"),
        ({"depends_on": ["package:no-such-one"]}, "not an installed package"),
        ({"depends_on": [lambda y: y]}, "not an argument of the cached"),
        ({"serializer": "yaml"}, "unknown serializer"),
    ],
)
def test_a_wrong_option_fails_at_decoration(cache: Client, options: Any, why: str) -> None:
    with pytest.raises((TypeError, ValueError), match=why):
        cache.cached(**options)(lambda x: x)


def test_each_function_that_cannot_be_stored_says_so_and_can_have_its_own_serializer(
    cache: Client, caplog: pytest.LogCaptureFixture
) -> None:
    def train() -> Any:
        return Ridge(2)

    def split() -> Any:
        return KFold()

    for function in (train, split, train):
        cache.cached(function)()
    assert [line.split()[0].split(".")[-1] for line in caplog.messages] == ["train", "split"]
    pickled = cache.cached(serializer="pickle")(train)
    assert pickled().alpha == pickled().alpha == 2
    with pytest.raises(SerializationError, match="written with pickle"):
        cache.get(pickled.key_for())


def test_a_serializer_of_its_own_does_not_bypass_signatures(served: ServedCluster) -> None:
    options = {"nodes": served.address, "hmac_key": "s" * 16, "timeout": 30}
    with Client(**client_arguments(options, "signed")) as signing:
        one = signing.cached(serializer=json)(lambda: "true")
        with Client(served.address, namespace="signed", timeout=30) as forger:
            forger.set(one.key_for(), "forged")
        assert one() == "true"


def test_the_switches(cache: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = iter(range(9))
    following = cache.cached(untracked=["numbers"])(lambda x=0: next(numbers))
    assert following() == 0
    with cached_off():
        assert [following(), following(object())] == [1, 2]
    assert following() == 0
    with cached_refresh():
        assert following() == 3
    for mode, expected in (("", 3), ("off", 4), ("on", 3), ("refresh", 5), ("on", 5)):
        monkeypatch.setenv("TIERCLUSTER_CACHED", mode)
        assert following() == expected
    monkeypatch.setenv("TIERCLUSTER_CACHED", "of")
    with pytest.raises(ValueError, match="'on', 'off', 'refresh', 'strict' or 'guard'"):
        following()


@pytest.mark.parametrize(
    ("wrapper", "is_shifted"),
    [
        ("def w(*args): return f(0, *args)", True),
        ("def w(*args): return f(*((0,) + args))", True),
        ("def w(*args): return (lambda: f(0, *args))()", True),
        ("def w(*args): args = list(args); args.insert(0, 0); return f(*args)", True),
        ("w = type('W', (), {'__call__': lambda self, *args: f(0, *args)})()", True),
        ("def w(*args): return call(f, *args)", False),
    ],
)
def test_ignore_under_a_decorator_of_a_library(
    cache: Client, wrapper: str, is_shifted: bool
) -> None:
    source = """
        def decorate(f):
            $wrapper
            return w
    """

    def query(session: int, number: int = 0) -> int:
        return number

    library: dict[str, Any] = {"__name__": "db", "__file__": "/site-packages/db.py"}
    exec(fill(source, wrapper=wrapper), library)  # noqa: S102
    decorated = functools.wraps(query)(library["decorate"](query))
    key = cache.cached(ignore=["session"])(decorated).key_for
    assert (key(1) != key(2)) == is_shifted
