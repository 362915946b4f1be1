"""Finds the strings in arguments and variables, which may be the names of files.

Any of the first strings of a container or record may be a part of a name: see `strings_in`. Tables
and long lists hold data, so only their whole names of existing files count: see `Search`.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableSequence, Sequence
from functools import partial
from itertools import chain, islice
from pathlib import PurePath
from typing import Any, Final

from tiercluster.memoize.code.file_names import MAX_NAME_CHARS
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.hashing.bookkeeping import class_and_base_names
from tiercluster.values.classes import attributes

from .files import MAX_FILES

MAX_SEARCHED: Final = 1000  # items of a value that may be names, and places that may be directories
MAX_FRUITLESS: Final = 10_000  # items in a row that name nothing, after which a `Search` ends
SAMPLES: Final = 32  # items that tell whether a longer collection holds names

_NAMELESS = (float, int, bool, bytes, type(None))
_LEAVES = (str, *_NAMELESS)  # these hold nothing
_NAMESPACES = ("Namespace", "SimpleNamespace")
_CONTAINERS: tuple[Any, ...] = (list, tuple, set, frozenset, deque)


def text_of(value: Any) -> str:
    """Return the text of a string or a path; empty for any other value."""
    if issubclass(type(value), str):
        return str.__str__(value)
    return str(value) if issubclass(type(value), PurePath) else ""


def strings_in(value: Any) -> list[str]:
    """Return the strings and paths in a value, such as a list or a configuration object.

    The search ends after `MAX_SEARCHED` items. A lone integer is returned as text, since it may be
    part of a file's name.
    """
    if type(value) is str:  # it may be a directory, or a part of a name
        return [value]
    if type(value) is int and abs(value) < 2**64:
        return [str(value)]
    items = islice(_items_in([value], _held_by), MAX_SEARCHED)
    texts = [text_of(item) for item in items if issubclass(type(item), (str, PurePath))]
    return [text for text in texts if 0 < len(text) <= MAX_NAME_CHARS]


def _items_in(items: Iterable[Any], members: Callable[[Any], Iterable[Any]]) -> Iterator[Any]:
    """Yield some items, and then their members, breadth first. Each holder is opened once."""
    seen: dict[int, Any] = {}  # by id, which the reference keeps unique
    waiting: deque[Any] = deque()
    while True:
        for item in items:
            yield item
            if type(item) not in _LEAVES and id(item) not in seen:
                seen[id(item)] = item
                waiting.append(item)
        if not waiting:
            return
        items = members(waiting.popleft())


def held_strings(name: str, value: Any) -> set[tuple[str, str]]:
    """Return the strings in a variable, each after the variable or attribute that it is, if any."""
    holders = {name: value}
    if type(value).__dictoffset__ and _is_record(type(value)):
        holders.update(islice(attributes(value).items(), MAX_SEARCHED))
    direct = {(holder, text) for holder, item in holders.items() if (text := text_of(item))}
    others = set(strings_in(value)) - {text for _, text in direct}
    return direct | {("", text) for text in others}


def _held_by(value: Any) -> Iterable[Any]:
    """Return the members of a container or record, without running any code of a subclass."""
    kind = type(value)
    if issubclass(kind, dict):
        keys = list(islice(dict.keys(value), MAX_SEARCHED))
        texts = [key if type(key) is str else text_of(key) for key in keys]
        names = [text for text in texts if "." in text or "/" in text]
        return chain(dict.values(value), names)
    for base in _CONTAINERS:
        if issubclass(kind, base):
            return chain(base.__iter__(value))
    if kind is partial:
        return value.args, value.keywords
    has_attributes = kind.__dictoffset__ or "__slots__" in vars(kind)
    if has_attributes and _is_record(kind):
        return attributes(value).values()
    return _entries_of(value) if _is_collection(value) else ()


def _is_record(kind: type) -> bool:
    """Return whether the attributes of such an object hold what the user has put there."""
    if kind.__name__ in _NAMESPACES or is_user_code(kind):
        return not issubclass(kind, type)
    return any(str(base.__module__).startswith("torch.utils.data.") for base in kind.__mro__)


def is_own_record(value: Any) -> bool:
    """Return whether a value is a record, and inherits no methods that might read its files."""
    kind = type(value)
    return kind.__name__ in _NAMESPACES or all(map(is_user_code, kind.__mro__[:-1]))


def _is_collection(value: Any) -> bool:
    bases = type(value).__mro__
    return (Mapping in bases or MutableSequence in bases) and value is not os.environ


def _entries_of(collection: Any) -> Iterator[Any]:
    """Yield the entries of a library's mapping or list. Its own methods might load data."""
    for held in attributes(collection).values():
        if issubclass(type(held), dict | list):
            for entry in list(islice(_held_by(held), MAX_SEARCHED)):
                yield entry
                if not (_is_collection(entry) or callable(entry) or text_of(entry)):
                    yield from filter(text_of, attributes(entry).values())  # it may wrap a string


class Search:
    """Finds the files that one value names, in whatever container, record, array or table.

    Args:
        locate: Returns the existing files and folders that a string names.
        is_wanted: Tells from the files in a sample whether to search all of a long collection.

    Attributes:
        found: Each string with what it names, up to `MAX_FILES`.
    """

    def __init__(
        self, locate: Callable[[str], Iterable[str]], is_wanted: Callable[[list[str]], bool]
    ) -> None:
        self._locate = locate
        self._is_wanted = is_wanted
        self._fruitless = 0
        self.found: list[tuple[str, str]] = []

    def add(self, values: Iterable[Any], *, is_sample: bool = False) -> None:
        """Search some values. In a sample, only the start of each long collection is searched."""
        for item in _items_in(values, partial(self._members, is_sample=is_sample)):
            if self._fruitless >= MAX_FRUITLESS or len(self.found) >= MAX_FILES:
                return
            if type(item) in _NAMELESS:
                self._fruitless += 1
            elif text := text_of(item):
                names = list(self._locate(text))
                self.found += [(text, name) for name in names]
                self._fruitless = 0 if names else self._fruitless + 1

    def _members(self, holder: Any, *, is_sample: bool) -> Iterator[Any]:
        self._fruitless += 1
        for column in _columns_of(holder):
            if is_sample:
                yield from islice(column, SAMPLES)
            elif len(column) <= 2 * SAMPLES or self._is_promising(column):
                yield from column

    def _is_promising(self, column: Sequence[Any]) -> bool:
        start = len(self.found)
        last = len(column) - 1
        self.add((column[n * last // (SAMPLES - 1)] for n in range(SAMPLES)), is_sample=True)
        sampled = [name for _, name in self.found[start:]]
        del self.found[start:]
        return bool(sampled) and self._is_wanted(sampled)


def _columns_of(value: Any) -> Iterable[Sequence[Any]]:
    """Return the members of a value, in sequences of similar ones."""
    kind = type(value)
    if kind in (list, tuple):
        return [value]
    if issubclass(kind, dict):
        return [list(islice(view(value), MAX_FILES)) for view in (dict.keys, dict.values)]
    for name in class_and_base_names(kind):
        if columns := _TEXT_COLUMNS.get(name):
            return islice(columns(value), MAX_SEARCHED)
    if issubclass(kind, (*_CONTAINERS, partial)):
        return [list(islice(_held_by(value), MAX_FILES))]
    # A library's object holds the user's data if it can be indexed, unlike a client or a logger.
    is_data = not callable(value) and any("__getitem__" in vars(base) for base in kind.__mro__)
    if _is_record(kind) or (is_data and value is not os.environ):
        return [[held] for held in attributes(value).values()]
    return ()


def _of_array(array: Any) -> list[Any]:
    return [array] if array.dtype.kind in "OUT" and array.ndim else []


def _of_pandas(frame: Any) -> Iterator[Any]:
    yield from _of_array(frame.index)
    for at, dtype in enumerate(frame.dtypes):
        if dtype.kind in "OU":
            yield frame.iloc[:, at].array


def _with_text(columns: Iterable[Any], dtypes: Iterable[Any]) -> Iterator[Any]:
    for column, dtype in zip(columns, dtypes, strict=True):
        if any(word in str(dtype).lower() for word in ("string", "categorical")):
            yield column


# These keep their members in native memory.
_TEXT_COLUMNS: dict[str, Callable[[Any], Iterable[Any]]] = {
    "numpy.ndarray": _of_array,
    "pandas.Index": _of_array,
    "pandas.ExtensionArray": _of_array,
    "pandas.Series": lambda series: _of_array(series.array) + _of_array(series.index),
    "pandas.DataFrame": _of_pandas,
    "polars.Series": lambda series: _with_text([series], [series.dtype]),
    "polars.DataFrame": lambda frame: _with_text(frame.get_columns(), frame.dtypes),
    "pyarrow.Scalar": lambda scalar: [[scalar.as_py()]],
    "pyarrow.Array": lambda array: _with_text([array], [array.type]),
    "pyarrow.ChunkedArray": lambda array: _with_text([array], [array.type]),
    "pyarrow.Table": lambda table: _with_text(table.columns, table.schema.types),
}
