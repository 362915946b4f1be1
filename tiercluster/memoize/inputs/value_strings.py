"""Finds the strings in a cached function's arguments and variables, which may be file names.

Any of the first strings of a container or record may be a part of a name: see `strings_in`. Tables
and long lists hold data, so only whole names of existing files matter there: see
`possible_file_names_in`.

A *record* is an object whose attributes hold what the user has put there, such as a dataclass or an
`argparse.Namespace`.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableSequence, Sequence
from contextlib import suppress
from datetime import date, datetime
from functools import lru_cache, partial
from itertools import chain, filterfalse, islice
from pathlib import PurePath
from string.templatelib import Interpolation, Template, convert
from types import ModuleType
from typing import Any, Final, NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.file_names import MAX_NAME_CHARS, is_fragment, may_name_file
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.hashing.bookkeeping import class_and_base_names
from tiercluster.memoize.hashing.states import spoofs_class
from tiercluster.values.classes import MAX_CLASSES, attributes, has_instance_dict

from . import databases

MAX_SEARCHED: Final = 1000  # items of a value that may be names, and paths that may be directories
MAX_SHORT_COLUMN: Final = 64  # items; such columns are searched together, and longer ones apart
SLICE_ROWS: Final = 2**16  # of a table's column, which are turned into Python objects at a time

_SCALARS = (str, float, int, bool, bytes, type(None))
_TEXT_TYPE = lazy_pattern(r"(?i)(large_)?str(ing)?(\[.*)?|categor.*")  # in pandas, Polars or Arrow
_LOCATION_WORDS = frozenset(("root", "path", "dir", "directory", "folder", "location", "source"))
_OUTPUT_WORDS = frozenset(("cache", "out", "output", "save", "log", "logging", "tmp", "temp"))
_NAMESPACE_CLASSES = ("Namespace", "SimpleNamespace")
_CONTAINERS: tuple[Any, ...] = (list, tuple, set, frozenset, deque)
_FORMATTED_TYPES = (str, int, float, bool, date, datetime)  # formatting them runs no user code
_Selection = Callable[[set[str]], set[str]]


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


def has_unsearched_items(value: Any) -> bool:
    """Return whether a value has more items than `strings_in` looks at."""
    further_items = islice(_walk_breadth_first([value], _members_of), MAX_SEARCHED, None)
    return any(True for _ in further_items)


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

    # The variable's own value has a name, and so do the attributes of a record.
    values_by_name = {name: value}
    if has_instance_dict(type(value)) and _is_record_class(type(value)):
        values_by_name.update(islice(attributes(value).items(), MAX_SEARCHED))

    named_strings = set()
    for item_name, item in values_by_name.items():
        text = text_of(item)
        if text:
            named_strings.add(VariableString(item_name or None, text, _is_standard_path(item)))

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
            is_new_container = type(item) not in _SCALARS and id(item) not in opened
            if is_new_container:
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
    if cls is Template:
        # Code that gets ``t"{city}.csv"`` may use the whole text "paris.csv", or only "paris".
        return _render(value), *value.values

    has_attributes = has_instance_dict(cls) or "__slots__" in vars(cls)
    if has_attributes and _is_record_class(cls):
        return attributes(value).values()
    if _is_custom_collection(value):
        return _entries_of_custom_collection(value)

    # Of any other object, take only the paths: a database's files, or an attribute like ``root``.
    return databases.files_behind(value) or _data_locations_of(value)


def _render(template: Template) -> str:
    """Return the text that a t-string would have as an f-string."""
    return "".join(part if isinstance(part, str) else _render_field(part) for part in template)


def _render_field(field: Interpolation[Any]) -> str:
    """Format one field of a t-string, such as ``{year:04}``, as an f-string would.

    Return the placeholder "{}" if that could run the user's code, such as a ``__format__`` method.
    """
    value = field.value
    if type(value) is Template:
        return _render(value)

    if issubclass(type(value), (str, PurePath)):
        value = text_of(value)
    if type(value) not in _FORMATTED_TYPES:
        return "{}"

    # A t-string may have a format that only its library understands, as in ``{table:id}``. In that
    # case, fall back to the unformatted text.
    with suppress(ValueError, OverflowError):
        return format(convert(value, field.conversion), field.format_spec)
    return text_of(value) or "{}"


def _data_locations_of(value: Any) -> list[str]:
    """Return the strings by which a library's object seems to point to its data, like ``root``."""
    cls: Any = type(value)
    if issubclass(cls, type | ModuleType) or not has_instance_dict(cls) or spoofs_class(cls):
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


class PossibleNames(NamedTuple):
    """The strings in a value that may name files.

    Attributes:
        groups: The names in each long column, and those in each level of the smaller containers.
        item_count: How many items were searched.
    """

    groups: list[set[str]]
    item_count: int


def possible_file_names_in(value: Any, select: _Selection) -> PossibleNames:
    """Search all of a container, record, array or table for the strings that may name files.

    The search goes one level of nesting at a time, and treats each container as a set of columns.

    Args:
        value: What to search.
        select: A quick filter, which drops the unlikely strings wherever there are many.
    """
    # Hot path: a table has millions of cells, so whole lists of items are handled at once.
    groups = [_file_names_among([value], select)]
    item_count = 0
    visited: dict[int, Any] = {}  # by id; keeping the objects alive stops their ids being reused
    next_level = _containers_among([value])
    while next_level:
        this_level = {id(each): each for each in next_level if id(each) not in visited}
        visited |= this_level
        next_level = []

        # Each long column gives a group of its own. The short ones are pooled into a single group.
        pooled_items: list[Any] = []
        for column in chain.from_iterable(map(_columns_of, this_level.values())):
            item_count += len(column)
            if len(column) <= MAX_SHORT_COLUMN:
                pooled_items += _as_list(column)
                continue

            # Convert a long column to Python objects one slice at a time, to limit the memory used.
            names_in_column = set[str]()
            for start in range(0, len(column), SLICE_ROWS):
                cells = _as_list(column[start : start + SLICE_ROWS])
                names_in_column.update(filterfalse(is_fragment, _file_names_among(cells, select)))
                next_level += _containers_among(cells)
            groups.append(names_in_column)

        groups.append(_file_names_among(pooled_items, select))
        next_level += _containers_among(pooled_items)
    return PossibleNames([names for names in groups if names], item_count)


def _file_names_among(items: Sequence[Any], select: _Selection) -> set[str]:
    texts = set[str]()
    for cls in set(map(type, items)):
        if cls is str:
            texts.update([item for item in items if type(item) is str])
        elif issubclass(cls, (str, PurePath)):
            texts.update([text_of(item) for item in items if type(item) is cls])

    if len(texts) > MAX_SHORT_COLUMN:
        texts = select(texts)
    return set(filter(may_name_file, texts))


def _containers_among(items: Sequence[Any]) -> list[Any]:
    classes = set(filter(_may_hold_data, set(map(type, items))))
    return [item for item in items if type(item) in classes] if classes else []


@lru_cache(MAX_CLASSES)
def _may_hold_data(cls: type) -> bool:
    """Return whether a class is a container, a record, or a library's class like them."""
    if issubclass(cls, (*_SCALARS, PurePath, type(os.environ))):
        return False
    if issubclass(cls, (dict, *_CONTAINERS, partial, Template)) or _is_record_class(cls):
        return True
    if not _TEXT_COLUMN_GETTERS.keys().isdisjoint(class_and_base_names(cls)):
        return True

    # This leaves out objects such as clients, loggers and models.
    members = {name for base in cls.__mro__ for name in vars(base)}
    return "__getitem__" in members and "__call__" not in members


def _columns_of(container: Any) -> Iterable[Sequence[Any]]:
    """Split a container's members into sequences of similar items, like the columns of a table."""
    cls = type(container)
    if cls in (list, tuple):
        return [container]
    if issubclass(cls, dict):
        return [list(dict.keys(container)), list(dict.values(container))]

    # Arrays and tables of NumPy, pandas, Polars and Arrow
    for class_name in class_and_base_names(cls):
        if class_name in _TEXT_COLUMN_GETTERS:
            return _TEXT_COLUMN_GETTERS[class_name](container)

    if issubclass(cls, (*_CONTAINERS, partial, Template)):
        return [list(_members_of(container))]
    return [list(attributes(container).values())]


def _as_list(column: Any) -> Any:
    """Convert a column of NumPy, pandas, Polars or Arrow to a list. Duplicates may be dropped."""
    if type(column) in (list, tuple):
        return column

    is_arrow = hasattr(column, "to_pylist")
    type_name = str(column.type if is_arrow else column.dtype)
    if _TEXT_TYPE().fullmatch(type_name) and hasattr(column, "unique"):
        column = column.unique()  # This saves creating a Python string for each duplicate.

    if is_arrow:
        return column.to_pylist()
    if "polars.Series" in class_and_base_names(type(column)):
        return column.to_list()
    return column.__array__().tolist()  # pandas' own `tolist` is slow for strings in Arrow.


def _text_columns_of_array(array: Any) -> list[Any]:
    """Return a list with the array if it may hold strings, and an empty list otherwise."""
    may_hold_text = array.dtype.kind in "OUT"  # objects, or strings of fixed or variable length
    return [array] if may_hold_text and array.ndim else []


def _text_columns_of_series(series: Any) -> list[Any]:
    return _text_columns_of_array(series.array) + _text_columns_of_array(series.index)


def _text_columns_of_data_frame(frame: Any) -> Iterator[Any]:
    yield from _text_columns_of_array(frame.index)
    for position, dtype in enumerate(frame.dtypes):
        if dtype.kind in "OU" and not dtype.name.startswith(("period", "interval")):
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
