"""What programs ordinarily do with a value: print, convert, compute, compare and save it.

A use may raise an exception, as it may for an honest value. It must not end or stall its process,
and the checks here must not find that the value contradicts itself.
"""

from __future__ import annotations

import copy
import io
import math
import pickle
from collections.abc import Callable, Iterator
from contextlib import suppress
from operator import methodcaller
from typing import Any

import numpy
import pandas
import polars
import pyarrow
import pyarrow.compute
import pyarrow.csv
import pyarrow.parquet

Use = Callable[[Any], Any]

MAX_CELLS = 5000  # an empty array or a range may have any shape, and is then expensive to use
MAX_SPARSE_SIDE = 10**5
MAX_COLUMNS = 4  # of a table, that are also used one by one


def use(value: Any) -> Iterator[str]:
    """Use a value of one of the libraries, and yield its contradictions."""
    library = type(value).__module__.partition(".")[0]
    if library not in USES or _is_expensive(library, value):
        return
    for check in CHECKS.get(library, ()):
        if _tried(check, value) is False:
            yield f"failed the check {check.__name__}"
    for target in (value, *(_tried(_columns, value) or ())):
        for action in (*_OF_ANY, *USES[library]):
            _tried(action, target)


def _tried(action: Use, value: Any) -> Any:
    with suppress(Exception, polars.exceptions.PanicException):
        return action(value)
    return None


def _is_expensive(library: str, value: Any) -> bool:
    if library == "scipy":  # it allocates by each side, and for the longest that fails at once
        return any(MAX_SPARSE_SIDE < side < 2**30 for side in value.shape)
    return _cells(value) > MAX_CELLS


def _cells(value: Any) -> float:
    shape = _tried(lambda one: tuple(getattr(one, "shape", ())), value)
    return math.inf if shape is None else math.prod(max(size, 1) for size in shape)


def _columns(table: Any) -> list[Any]:
    if isinstance(table, pandas.DataFrame):
        return [table.index, *(column for _, column in table.iloc[:, :MAX_COLUMNS].items())]
    if isinstance(table, polars.DataFrame):
        return table.get_columns()[:MAX_COLUMNS]
    return table.columns[:MAX_COLUMNS]


def _methods(*names: str) -> Iterator[Use]:
    return map(methodcaller, " ".join(names).split())


def _with_each(action: Callable[[Any, Any], Any], *arguments: Any) -> Iterator[Use]:
    return (lambda value, argument=argument: action(value, argument) for argument in arguments)


# --- Checks ---------------------------------------------------------------------------------------


def texts_are_unicode(array: Any) -> bool:
    names = array.dtype.names or ()
    if array.dtype.kind == "U":
        codes = numpy.frombuffer(array.tobytes(), f"{array.dtype.byteorder}u4")
        return bool((codes <= 0x10FFFF).all())
    return all(texts_are_unicode(array[name]) for name in names)


def fields_lie_within_their_item(array: Any) -> bool:
    size = array.dtype.itemsize
    fields = (array.dtype.fields or {}).values()
    return size >= 0 and all(0 <= at <= size - kind.itemsize <= size for kind, at, *_ in fields)


def formats_agree(array: Any) -> bool:
    """About the number of cells that are set."""
    ones = copy.copy(array)  # not by its constructor, which may mend it
    ones.data = numpy.ones(array.data.shape)
    count = ones.copy().sum()
    return all(ones.asformat(form).data.sum() == count for form in ("csr", "csc", "coo"))


def offsets_survive_a_copy(array: Any) -> bool:
    return bool((array.copy().offsets == array.offsets).all())


def canonical_means_no_duplicates(array: Any) -> bool:
    return not array.has_canonical_format or len({*zip(*array.coords, strict=True)}) == array.nnz


def levels_are_as_declared(labelled: Any) -> bool:
    index = getattr(labelled, "index", labelled)
    rows = [row[: index.sortorder or 0] for row in zip(*index.codes, strict=True)]
    are_unique = all(pandas.Index(level.array.copy()).is_unique for level in index.levels)
    return are_unique and rows == sorted(rows)


def exports_valid_arrow(frame: Any) -> bool:
    exported = frame.to_arrow()
    return _tried(lambda one: one.validate(full=True) is None, exported) is True


CHECKS: dict[str, tuple[Use, ...]] = {
    "numpy": (fields_lie_within_their_item, texts_are_unicode),
    "scipy": (formats_agree, offsets_survive_a_copy, canonical_means_no_duplicates),
    "pandas": (levels_are_as_declared,),
    "polars": (exports_valid_arrow,),
}


# --- Uses -----------------------------------------------------------------------------------------


def _draw(image: Any) -> None:
    from PIL import ImageDraw

    ImageDraw.Draw(image).line((0, 0, 9, 9), "teal")
    image.load()


def _save_tensor(tensor: Any) -> None:
    import torch

    torch.save(tensor, io.BytesIO())


def _as_table(value: Any) -> Any:
    return pyarrow.table(value if hasattr(value, "schema") else {"a": value})


def _after_another_dictionary(column: Any) -> Any:
    other = pyarrow.array(["other"]).dictionary_encode().cast(column.type)
    return pyarrow.chunked_array([other, *getattr(column, "chunks", [column])])


def _is_dense_enough(array: Any) -> bool:
    return _cells(array) <= 10 * MAX_SPARSE_SIDE


_OF_ANY = (repr, str, copy.deepcopy, pickle.dumps, lambda one: one == copy.copy(one))
_ARITHMETIC = (
    *(lambda one: one + one, lambda one: one - one, lambda one: one * 2, lambda one: one // one),
    *(lambda one: one < one, lambda one: one[::-1], lambda one: one[[0, -1]]),
    *_methods("sum mean min max argmax any cumsum"),
)
_NUMPY = (
    *_ARITHMETIC,
    *_methods("tolist nonzero argsort filled compressed"),
    *(numpy.unique, numpy.sort, pandas.Series, pyarrow.array, lambda one: one[one == one]),
    # numpy 1.26 drops a reference whenever it fails to convert a fill value, so the mask is left
    # out here. And it crashes on any bytes that do not spell a date.
    *_with_each(lambda one, kind: numpy.asarray(one).astype(kind), "f8", "i8", "U", "O", "m8[ns]"),
    lambda one: one.dtype.kind != "S" and numpy.asarray(one).astype("M8[D]"),
    lambda one: numpy.concatenate([one, one]),
    lambda one: numpy.save(io.BytesIO(), one),
    lambda one: "".join(one.ravel().tolist()).encode("ascii", "xmlcharrefreplace"),
)
_SCIPY = (
    *_ARITHMETIC,
    *_methods("tocsr tocsc tocoo tobsr todok transpose diagonal nonzero count_nonzero"),
    lambda one: _is_dense_enough(one) and (one.toarray(), one.tolil(), one.todia()),
    # SciPy crashes on any product of diagonals whose result just fails to fit into memory.
    lambda one: _is_dense_enough(one) and (one @ one.T, one.T @ one),
    lambda one: one.multiply(one),
    *(lambda one: one @ numpy.ones(one.shape[-1]), lambda one: one.reshape(one.shape[::-1])),
    *_with_each(lambda one, axis: (one.sum(axis), one.max(axis)), 0, 1),
    *_methods("sum_duplicates eliminate_zeros sort_indices"),
    lambda one: (one.setdiag(1), one.tocsr()) if _is_dense_enough(one) else None,
    lambda one: (one.resize(2, 2), one.tocsr()),
)
_PANDAS = (
    *_ARITHMETIC,
    *_methods("tolist to_numpy isna dropna ffill unique value_counts duplicated factorize rank"),
    *_methods("sort_values sort_index argsort median diff to_csv unstack reset_index"),
    *_methods("to_timestamp to_period normalize isoformat to_pydatetime isocalendar day_name"),
    # For a frame, pandas uses freed memory whenever a column has no form in JSON.
    lambda one: one.ndim == 1 and one.to_json(),
    *(hash, pyarrow.array, pyarrow.table, lambda one: one.astype(str), lambda one: one.shift(1)),
    *(lambda one: one.loc[one.index[-1]], lambda one: one.get_loc(one[-1])),
    *(lambda one: one.union(one[::-1]), lambda one: one.isin(one), lambda one: one + one[::-1]),
    *(lambda one: one.groupby(one).size(), lambda one: one.groupby(level=0).first()),
    *(lambda one: pandas.concat([one, one]), lambda one: one.str.upper()),
    *_with_each(
        lambda one, name: getattr(getattr(one, "dt", one), name),
        *("year", "dayofyear", "days_in_month", "is_month_end", "week", "end_time", "components"),
    ),
)
_PYARROW = (
    *_methods("to_pylist to_pandas to_numpy combine_chunks drop_null flatten unique value_counts"),
    *_methods("dictionary_encode dictionary_decode unify_dictionaries sort"),
    *_with_each(
        lambda one, name: pyarrow.compute.call_function(name, [one]),
        *("sum", "mean", "min_max", "sort_indices", "round", "year", "utf8_upper", "list_flatten"),
    ),
    *_with_each(lambda one, kind: one.cast(kind), "string", "int64", "float64", "date32"),
    *(lambda one: one.take([len(one) - 1, 0]), lambda one: one.filter(one.is_valid())),
    *(lambda one: pyarrow.compute.add(one, one), lambda one: pyarrow.compute.less(one, one)),
    lambda one: _after_another_dictionary(one).value_counts(),
    lambda one: polars.from_arrow(one).str.to_uppercase(),
    lambda one: pyarrow.parquet.write_table(_as_table(one), io.BytesIO()),
    lambda one: pyarrow.csv.write_csv(_as_table(one), io.BytesIO()),
)
_POLARS = (
    *_ARITHMETIC,
    *_methods("to_list rows to_numpy to_pandas to_physical sort unique value_counts hash explode"),
    *_methods("drop_nulls write_csv write_json"),
    *_with_each(lambda one, kind: one.cast(kind), polars.String, polars.Float64, polars.Int64),
    *(lambda one: one.str.to_uppercase(), lambda one: one.str.reverse(), lambda one: one.dt.year()),
    *(lambda one: polars.concat([one, one], rechunk=True), lambda one: one.fill_null(one[0])),
    lambda one: one.write_parquet(io.BytesIO()),
)
_PILLOW = (
    *_methods("tobytes histogram getcolors getextrema getbbox getpalette getexif split quantize"),
    *_with_each(lambda one, mode: one.convert(mode), None, "1", "L", "P", "RGB", "RGBA", "F"),
    *_with_each(
        lambda one, kind: one.save(io.BytesIO(), kind), "PNG", "GIF", "JPEG", "TIFF", "BMP", "WEBP"
    ),
    *(numpy.asarray, lambda one: one.resize((5, 5)), lambda one: one.rotate(30, expand=True)),
    *(_draw, *_methods("apply_transparency")),
)
_TORCH = (
    *_ARITHMETIC,
    *_methods("tolist numpy float bool contiguous nonzero sort unique flatten to_sparse"),
    *(lambda one: one[one.bool()], lambda one: one @ one.mT, lambda one: one.sum().backward()),
    _save_tensor,
)
_XARRAY = (
    *_ARITHMETIC,
    *_methods("to_dict to_dataframe to_pandas to_numpy transpose unstack"),
    lambda one: one.to_netcdf(engine="scipy"),
    lambda one: one.sortby([*one.indexes]),
    lambda one: one.sel({dim: one[dim].values[-1] for dim in one.dims}),
    lambda one: one.groupby(next(iter(one.coords))).first(),
)
USES: dict[str, tuple[Use, ...]] = {
    "numpy": _NUMPY,
    "scipy": _SCIPY,
    "pandas": _PANDAS,
    "pyarrow": _PYARROW,
    "polars": _POLARS,
    "PIL": _PILLOW,
    "torch": _TORCH,
    "xarray": _XARRAY,
}
