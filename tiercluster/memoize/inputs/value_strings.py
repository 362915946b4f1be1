"""Finds the strings in a cached function's arguments and variables, which may be file names.

Any of the first strings of a container or record may be a part of a name: see `strings_in`. Tables
and long lists hold data, so only whole names of existing files matter there: see `FileSearch`.

A *record* is an object whose attributes hold what the user has put there, such as a dataclass or an
`argparse.Namespace`.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableSequence, Sequence
from functools import lru_cache, partial
from itertools import chain, islice
from pathlib import PurePath
from types import ModuleType
from typing import Any, Final, NamedTuple

from tiercluster.memoize.code.file_names import MAX_NAME_CHARS
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.hashing.bookkeeping import class_and_base_names
from tiercluster.memoize.hashing.states import spoofs_class
from tiercluster.values.classes import attributes

from . import databases
from .files import MAX_FILES

MAX_SEARCHED: Final = 1000  # items of a value that may be names, and paths that may be directories
MAX_FRUITLESS: Final = 10_000  # items in a row that name no file, after which a `FileSearch` ends
SAMPLES: Final = 32  # items that are tried to see whether a longer collection holds file names

_NON_TEXT_SCALARS = (float, int, bool, bytes, type(None))
_SCALARS = (str, *_NON_TEXT_SCALARS)
_LOCATION_WORDS = frozenset(("root", "path", "dir", "directory", "folder", "location", "source"))
_OUTPUT_WORDS = frozenset(("cache", "out", "output", "save", "log", "logging", "tmp", "temp"))
_NAMESPACE_CLASSES = ("Namespace", "SimpleNamespace")
_CONTAINERS: tuple[Any, ...] = (list, tuple, set, frozenset, deque)


class VariableString(NamedTuple):
    """A string or path in the value of a variable.

    Attributes:
        holder: The variable or attribute whose value it is; None for a member of a container.
        is_path: Whether it is one of `pathlib`'s paths, whose conversions to text a run shows.
    """

    holder: str | None
    text: str
    is_path: bool = False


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
    if type(value) is str:
        return [value]
    if type(value) is int and abs(value) < 2**64:
        return [str(value)]
    return [text for text, _is_path in _texts_in(value)]


def _texts_in(value: Any) -> list[tuple[str, bool]]:
    """Return each string and path in a value, and whether it is one of `pathlib`'s paths."""
    items = islice(_walk_breadth_first([value], _members_of), MAX_SEARCHED)
    texts = [
        (text_of(item), _is_standard_path(item))
        for item in items
        if issubclass(type(item), (str, PurePath))
    ]
    return [(text, is_path) for text, is_path in texts if 0 < len(text) <= MAX_NAME_CHARS]


def _is_standard_path(value: Any) -> bool:
    return str(type(value).__module__).startswith("pathlib")


def variable_strings_in(name: str | None, value: Any) -> set[VariableString]:
    """Return the strings and paths in a variable, each labelled with the name that holds it.

    For ``args = Namespace(out="a", inputs=["b"])``, the string "a" gets the name ``out``. The
    string "b" gets None, because it is only an item of a list.
    """
    if type(value) is int:  # A number may be a part of a file's name.
        return {VariableString(None, text) for text in strings_in(value)}

    # 1. Strings with a name: the variable itself, and the attributes of a plain data object.
    values_by_name = {name: value}
    has_instance_dict = type(value).__dictoffset__ != 0
    if has_instance_dict and _is_record_class(type(value)):
        values_by_name.update(islice(attributes(value).items(), MAX_SEARCHED))

    named_strings = set()
    for item_name, item in values_by_name.items():
        text = text_of(item)
        if text:
            named_strings.add(VariableString(item_name or None, text, _is_standard_path(item)))

    # 2. Strings without a name: all those that are nested more deeply.
    named_texts = {(string.text, string.is_path) for string in named_strings}
    nested_texts = set(_texts_in(value)) - named_texts
    return named_strings | {VariableString(None, text, is_path) for text, is_path in nested_texts}


def plain_strings_in(value: Any) -> list[str]:
    """Like `strings_in`, but leave out `pathlib`'s paths."""
    return [text for text, is_path in _texts_in(value) if not is_path]


def _walk_breadth_first(
    items: Iterable[Any], members_of: Callable[[Any], Iterable[Any]]
) -> Iterator[Any]:
    """Yield the items, then their members, and so on. Each container is opened only once."""
    opened: dict[int, Any] = {}  # by id; keeping the objects alive stops their ids being reused
    containers: deque[Any] = deque()
    while True:
        for item in items:
            yield item
            if type(item) not in _SCALARS and id(item) not in opened:
                opened[id(item)] = item
                containers.append(item)

        if not containers:
            return
        items = members_of(containers.popleft())


def _members_of(value: Any) -> Iterable[Any]:
    """Return the members of a container or record, without running any code of a subclass."""
    cls = type(value)
    if issubclass(cls, dict):
        return chain(dict.values(value), _keys_like_paths(value))

    for container_class in _CONTAINERS:
        if issubclass(cls, container_class):
            members: Iterable[Any] = container_class.__iter__(value)
            return members

    if cls is partial:
        return value.args, value.keywords

    has_attributes = cls.__dictoffset__ or "__slots__" in vars(cls)
    if has_attributes and _is_record_class(cls):
        return attributes(value).values()
    if _is_custom_collection(value):
        return _entries_of_custom_collection(value)
    return databases.files_behind(value) or _data_locations_of(value)


def _data_locations_of(value: Any) -> list[str]:
    """Return the strings by which a library's object seems to point to its data, like ``root``."""
    cls: Any = type(value)
    if issubclass(cls, type | ModuleType) or not cls.__dictoffset__ or spoofs_class(cls):
        return []
    return [
        attribute
        for name, attribute in attributes(value).items()
        if type(attribute) is str and _is_name_of_data_location(name)
    ]


@lru_cache(MAX_SEARCHED)
def _is_name_of_data_location(name: object) -> bool:
    words = str(name).lower().split("_")
    return words[-1] in _LOCATION_WORDS and _OUTPUT_WORDS.isdisjoint(words)


def _keys_like_paths(mapping: dict[Any, Any]) -> list[str]:
    """Return the keys of a dict that have a dot or a slash. Most others are names of fields."""
    keys = list(islice(dict.keys(mapping), MAX_SEARCHED))
    texts = [key if type(key) is str else text_of(key) for key in keys]
    return [text for text in texts if "." in text or "/" in text]


def _is_record_class(cls: type) -> bool:
    """Return whether the attributes of a class's instances hold what the user has put there."""
    if cls.__name__ in _NAMESPACE_CLASSES or is_user_code(cls):
        return not issubclass(cls, type)
    return any(str(base.__module__).startswith("torch.utils.data.") for base in cls.__mro__)


def is_plain_record(value: Any) -> bool:
    """Return whether a value is a record, and inherits no library methods that might read files."""
    cls = type(value)
    if cls.__name__ in _NAMESPACE_CLASSES:
        return True
    classes_except_object = cls.__mro__[:-1]
    return all(is_user_code(base) for base in classes_except_object)


def _is_custom_collection(value: Any) -> bool:
    bases = type(value).__mro__
    return (Mapping in bases or MutableSequence in bases) and value is not os.environ


def _entries_of_custom_collection(collection: Any) -> Iterator[Any]:
    """Yield the entries of a library's mapping or list, such as a configuration object.

    Its own methods might load data, so this looks at the dicts and lists in its attributes instead.
    """
    for storage in attributes(collection).values():
        if not issubclass(type(storage), dict | list):
            continue

        for entry in list(islice(_members_of(storage), MAX_SEARCHED)):
            yield entry
            # The library may wrap each string in an object of its own, as OmegaConf does.
            may_be_wrapper = not (_is_custom_collection(entry) or callable(entry) or text_of(entry))
            if may_be_wrapper:
                yield from (inner for inner in attributes(entry).values() if text_of(inner))


class FoundFile(NamedTuple):
    """An existing file or folder, and the string that names it."""

    text: str
    name: str


class FileSearch:
    """Finds the files that a value names, in whatever container, record, array or table.

    Args:
        locate: Returns the existing files and folders that a string names.
        is_worth_searching: Decides from the files in a sample whether to search all of a long
            collection.
        is_exhaustive: Whether to go on searching where no file turns up for a long time.

    Attributes:
        found: The results so far, up to about `MAX_FILES`.
    """

    def __init__(
        self,
        locate: Callable[[str], Iterable[str]],
        is_worth_searching: Callable[[list[str]], bool],
        *,
        is_exhaustive: bool = False,
    ) -> None:
        self._is_exhaustive = is_exhaustive
        self._locate = locate
        self._is_worth_searching = is_worth_searching
        self._items_since_last_file = 0
        self.found: list[FoundFile] = []

    def search(self, values: Iterable[Any], *, is_sample: bool = False) -> None:
        """Add the files that the values name to ``found``, until a limit is reached.

        With ``is_sample``, only the first items of each nested collection are searched.
        """
        members_of = partial(self._members_to_search, is_sample=is_sample)
        for item in _walk_breadth_first(values, members_of):
            is_fruitless = self._items_since_last_file >= MAX_FRUITLESS and not self._is_exhaustive
            if is_fruitless or len(self.found) >= MAX_FILES:
                return

            if type(item) in _NON_TEXT_SCALARS:
                self._items_since_last_file += 1
            elif text := text_of(item):
                self._look_up(text)

    def _look_up(self, text: str) -> None:
        files = [FoundFile(text, name) for name in self._locate(text)]
        self.found += files
        if files:
            self._items_since_last_file = 0
        else:
            self._items_since_last_file += 1

    def _members_to_search(self, container: Any, *, is_sample: bool) -> Iterator[Any]:
        """Yield the members of a container, but skip long columns that do not seem to be files."""
        self._items_since_last_file += 1
        for column in _columns_of(container):
            if is_sample:
                yield from islice(column, SAMPLES)
            elif len(column) <= 2 * SAMPLES or self._has_files_in_sample(column):
                yield from column

    def _has_files_in_sample(self, column: Sequence[Any]) -> bool:
        """Return whether a long column is worth searching for file names, judging by a sample."""
        # Take evenly spaced items, including the first and the last.
        last_index = len(column) - 1
        sample = (column[n * last_index // (SAMPLES - 1)] for n in range(SAMPLES))

        # `search` appends to ``found``. Undo that, since a full search would find the files again.
        count_before = len(self.found)
        self.search(sample, is_sample=True)
        sampled_names = [file.name for file in self.found[count_before:]]
        del self.found[count_before:]

        if not sampled_names:
            return (
                self._is_exhaustive
            )  # Only an exhaustive search looks for what the sample missed.
        return self._is_worth_searching(sampled_names)


def _columns_of(value: Any) -> Iterable[Sequence[Any]]:
    """Split the members of a value into sequences of similar items, like the columns of a table."""
    cls = type(value)
    if cls in (list, tuple):
        return [value]
    if issubclass(cls, dict):
        keys = list(islice(dict.keys(value), MAX_FILES))
        values = list(islice(dict.values(value), MAX_FILES))
        return [keys, values]

    # Arrays and tables of NumPy, pandas, Polars and Arrow
    for class_name in class_and_base_names(cls):
        if class_name in _TEXT_COLUMN_GETTERS:
            return islice(_TEXT_COLUMN_GETTERS[class_name](value), MAX_SEARCHED)

    if issubclass(cls, (*_CONTAINERS, partial)):
        return [list(islice(_members_of(value), MAX_FILES))]

    if _is_record_class(cls) or _is_indexable_data(value):
        # The attributes are unrelated to each other, so each is a column of its own.
        return [[attribute] for attribute in attributes(value).values()]
    return ()


def _is_indexable_data(value: Any) -> bool:
    """Return whether a library's object seems to hold data, unlike a client or a logger."""
    if callable(value) or value is os.environ:
        return False
    return any("__getitem__" in vars(base) for base in type(value).__mro__)


def _text_columns_of_array(array: Any) -> list[Any]:
    """Return a list with the array if it may hold strings, and an empty list otherwise."""
    may_hold_text = array.dtype.kind in "OUT"  # objects, or strings of fixed or variable length
    return [array] if may_hold_text and array.ndim else []


def _text_columns_of_series(series: Any) -> list[Any]:
    return _text_columns_of_array(series.array) + _text_columns_of_array(series.index)


def _text_columns_of_data_frame(frame: Any) -> Iterator[Any]:
    yield from _text_columns_of_array(frame.index)
    for position, dtype in enumerate(frame.dtypes):
        if dtype.kind in "OU":
            yield frame.iloc[:, position].array


def _text_columns_among(columns: Iterable[Any], dtypes: Iterable[Any]) -> Iterator[Any]:
    """Yield those columns of Polars or Arrow whose types can hold strings."""
    for column, dtype in zip(columns, dtypes, strict=True):
        type_name = str(dtype).lower()
        if "string" in type_name or "categorical" in type_name:
            yield column


# These classes keep their members in native memory.
_TEXT_COLUMN_GETTERS: dict[str, Callable[[Any], Iterable[Any]]] = {
    "numpy.ndarray": _text_columns_of_array,
    "pandas.Index": _text_columns_of_array,
    "pandas.ExtensionArray": _text_columns_of_array,
    "pandas.Series": _text_columns_of_series,
    "pandas.DataFrame": _text_columns_of_data_frame,
    "polars.Series": lambda series: _text_columns_among([series], [series.dtype]),
    "polars.DataFrame": lambda frame: _text_columns_among(frame.get_columns(), frame.dtypes),
    "pyarrow.Scalar": lambda scalar: [[scalar.as_py()]],
    "pyarrow.Array": lambda array: _text_columns_among([array], [array.type]),
    "pyarrow.ChunkedArray": lambda array: _text_columns_among([array], [array.type]),
    "pyarrow.Table": lambda table: _text_columns_among(table.columns, table.schema.types),
}
