"""Safety checks on the strings, attributes and dict keys in values that come from the cache.

Anyone who may write to the cache chooses the bytes that other clients decode. The writer runs the
same checks as the reader, so a value that could not be read is not stored in the first place. Each
check raises ValueError or TypeError. See docs/design/values.md#the-safe-codec for the reasons.
"""

from __future__ import annotations

import builtins
import dis
import re
import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum, auto
from fractions import Fraction
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from itertools import chain, filterfalse, groupby
from operator import length_hint
from pathlib import PurePath
from time import thread_time
from types import CodeType, FunctionType, MemberDescriptorType
from typing import Any, Final
from uuid import UUID

from .classes import MAX_CLASSES, attributes, definitions, derives_from, module_of

PYDANTIC_MODEL: Final = "pydantic.main:BaseModel"
PYDANTIC_URL: Final = "pydantic.networks:AnyUrl"
PRIMITIVE_TYPES: Final[frozenset[type]] = frozenset((str, bytes, int, float, bool, type(None)))
_STR_TYPE: frozenset[type] = frozenset((str,))
FROZEN_DICT_TYPES: tuple[type, ...] = ()
if sys.version_info >= (3, 15):
    FROZEN_DICT_TYPES = (builtins.frozendict,)


def are_primitives(items: Iterable[Any]) -> bool:
    """Return whether every item is a string, bytes, an int, a float, a bool or None."""
    return PRIMITIVE_TYPES.issuperset(map(type, items))


def are_strings(items: Iterable[Any]) -> bool:
    """Return whether every item is a `str`, and not an instance of a subclass."""
    return _STR_TYPE.issuperset(map(type, items))


def have_one_type(items: Iterable[Any]) -> bool:
    """Return whether all items have exactly the same type."""
    # Hot path: this takes half as long as collecting the types in a set.
    runs = groupby(items, type)
    next(runs, None)
    return next(runs, None) is None


def require_type(cls: type, value: Any) -> Any:
    """Return a decoded value, raising ValueError unless its type is exactly ``cls``.

    An attacker may have put, for example, a range of 2**60 numbers where a list is expected.
    """
    if type(value) is not cls:
        raise ValueError(f"expected {cls.__name__}, found {type(value).__name__}")
    return value


# --- Integers -------------------------------------------------------------------------------------

MAX_BIG_INT_BYTES: Final = 1024  # Arithmetic on an integer takes time quadratic in its length.
BIG_INT_TOO_LONG: Final = f"an integer of more than {MAX_BIG_INT_BYTES} bytes is not supported"
_INT_LIMIT = 256**MAX_BIG_INT_BYTES


def check_int_size(number: int) -> None:
    """Raise ValueError if an integer is too long to be read back."""
    if not -_INT_LIMIT <= number < _INT_LIMIT:
        raise ValueError(f"{BIG_INT_TOO_LONG}; store it as bytes")


# --- Repeated items -------------------------------------------------------------------------------

# Immutable types, whose size is either small or given by `len`.
REPEATABLE_TYPES: Final = PRIMITIVE_TYPES - {bytes} | {date, datetime, time, timedelta}


def repeats_long_texts(distinct: Iterable[Any], items: Collection[Any], max_chars: int) -> bool:
    """Return whether items, which all come from ``distinct``, exceed ``max_chars`` on average.

    A repeated item is stored as a single byte. Whatever compares, prints or parses the items would
    otherwise do work out of all proportion to the stored size.
    """
    if max(map(length_hint, distinct), default=0) <= max_chars:
        return False
    return sum(map(length_hint, items)) > max_chars * len(items)


# --- Strings that are parsed ----------------------------------------------------------------------

MAX_NAME_CHARS: Final = 1024  # for the name of a class or a time zone, a date or an IP address
MAX_TEXT_CHARS: Final = 32 * 1024  # for a Decimal, a path or a URL

# Matches "M8[s/0]", but not "km/h".
_DIVIDED_UNIT = re.compile(r"([Mm]8|datetime64|timedelta64)\[[^\[\],]*/(?![A-Za-z])")


def checked_text(text: Any, max_chars: int = MAX_NAME_CHARS) -> str:
    """Return a string that is about to be parsed, after checking its type and length.

    Strings that are only data have no such limit.

    Raises:
        ValueError: The value is not a `str`, or is too long.
    """
    if type(text) is str and len(text) <= max_chars:
        return text

    excerpt = require_type(str, text)[:30]
    raise ValueError(f"{excerpt!r}... has more than {max_chars} characters; store it as a string")


def check_dtype_names(text: str) -> None:
    """Raise ValueError if the text names a NumPy time dtype with a divided unit.

    NumPy's parser kills the process if the unit is divided by zero, as in ``M8[s/0]``. Use this for
    any text in which a library will look for a dtype when the value is converted or saved.
    """
    match = _DIVIDED_UNIT.search(text)
    if match:
        raise ValueError(
            f"the dtype {match[0]!r:.100}... uses a fraction of a time unit; use a whole unit"
        )


# --- Attributes -----------------------------------------------------------------------------------

_PYDANTIC_FIELDS_SET = "__pydantic_fields_set__"
_PYDANTIC_EXTRA = "__pydantic_extra__"
_PYDANTIC_PRIVATE = "__pydantic_private__"


class AttributeChecker:
    """Decides which attributes a stored instance of one class may have.

    These are allowed:

    - the fields, slots and cached properties of the class;
    - a field's name after an underscore, which is where descriptors keep their values;
    - names that the methods of the class assign, unless they would hide a method or a property;
    - public names that the class does not define.

    Special names, such as ``__array_interface__``, are never allowed, because Python and its
    libraries act on them. The only exception is the internal state of a pydantic model.
    """

    def __init__(self, cls: type, fields: Collection[str]) -> None:
        self._class = cls
        self._class_members = definitions(cls)
        self._is_pydantic_model = derives_from(cls, PYDANTIC_MODEL)
        self._expected_names = self._find_expected_names(fields)

    def _find_expected_names(self, fields: Collection[str]) -> set[str]:
        """Return the attribute names that the class itself gives to its instances."""
        names = set(fields)
        for name, member in self._class_members.items():
            # Compare by name, because Django and others have a `cached_property` of their own.
            is_slot = type(member) is MemberDescriptorType
            if is_slot or type(member).__name__ == "cached_property":
                names.add(name)

        # A field ``x`` that is a property or a descriptor usually keeps its value in ``_x``.
        backing_names = [f"_{field}" for field in fields]
        for name in [*_names_assigned_by_methods(self._class), *backing_names]:
            # A stored attribute must never replace one of the class's methods.
            member = self._class_members.get(name)
            is_callable_or_descriptor = callable(member) or "__get__" in definitions(type(member))
            if not is_callable_or_descriptor:
                names.add(name)

        names = {name for name in names if not is_special(name)}
        if self._is_pydantic_model:
            names.update((_PYDANTIC_FIELDS_SET, _PYDANTIC_EXTRA, _PYDANTIC_PRIVATE))
        return names

    def check(self, states: Sequence[dict[str, Any]]) -> None:
        """Raise ValueError if any instance has an attribute that is not allowed.

        Args:
            states: One dict of attributes for each instance.
        """
        # Hot path: there may be millions of names, so the expected ones are skipped in C.
        all_names = chain.from_iterable(states)
        unexpected_names = filterfalse(self._expected_names.__contains__, all_names)
        for name in unexpected_names:
            require_type(str, name)
            # An extra public attribute is harmless, unless it hides a member of the class.
            if name.startswith("_") or name in self._class_members:
                raise _forbidden_attribute_error(self._class, name)

        if self._is_pydantic_model:
            _check_pydantic_fields_set(self._class, states)
            _check_pydantic_extra_and_private(self._class, states)


def _check_pydantic_fields_set(model: type, states: Sequence[dict[str, Any]]) -> None:
    """Raise ValueError unless each instance's ``model_fields_set`` is a set of strings."""
    name_sets = [
        require_type(set, state[_PYDANTIC_FIELDS_SET])
        for state in states
        if _PYDANTIC_FIELDS_SET in state
    ]
    if not are_strings(chain.from_iterable(name_sets)):
        raise _forbidden_attribute_error(model, _PYDANTIC_FIELDS_SET)


def _check_pydantic_extra_and_private(model: Any, states: Sequence[dict[str, Any]]) -> None:
    """Raise ValueError if an instance has extra or private attributes that its model forbids.

    pydantic keeps both kinds in dicts of their own, but exposes them as ordinary attributes.
    """
    for state in states:
        extra_attributes = state.get(_PYDANTIC_EXTRA)
        if extra_attributes is not None:
            for name in require_type(dict, extra_attributes):
                require_type(str, name)
                if is_special(name) or model.model_config.get("extra") != "allow":
                    raise _forbidden_attribute_error(model, name)

        private_attributes = state.get(_PYDANTIC_PRIVATE)
        if private_attributes is not None:
            for name in require_type(dict, private_attributes):
                require_type(str, name)
                if name not in model.__private_attributes__:
                    raise _forbidden_attribute_error(model, name)


def _forbidden_attribute_error(cls: type, name: str) -> ValueError:
    advice = "make the attribute a field with an ordinary name, or delete it"
    if derives_from(cls, PYDANTIC_MODEL):
        advice = f"store its model_dump(), or {advice}"
    return ValueError(f"the attribute {name!r:.100} is not allowed on {cls.__qualname__}; {advice}")


def is_special(name: str) -> bool:
    """Return whether a name has the form of Python's special names, such as ``__init__``."""
    return name.startswith("__") and name.endswith("__")


def _names_assigned_by_methods(cls: type) -> Iterator[str]:
    """Yield the attribute names that the methods of a class and its bases may assign."""
    for base in cls.__mro__:
        if module_of(base).startswith("pydantic."):
            continue  # pydantic's internal attributes are checked separately.

        for member in vars(base).values():
            for code in code_objects_of(member):
                yield from _names_assigned_in(code)


def _names_assigned_in(code: CodeType) -> Iterator[str]:
    """Yield the attribute names that a code object may assign, as in ``self.name = ...``."""
    for instruction in dis.get_instructions(code):
        if instruction.opname == "STORE_ATTR":
            yield instruction.argval

    # A frozen class assigns with ``object.__setattr__(self, "name", ...)``, so any string constant
    # could be the name of an attribute.
    for constant in code.co_consts:
        if type(constant) is str:
            yield constant


def code_objects_of(method: Any) -> Iterator[CodeType]:
    """Yield the code objects of a method, looking inside decorators and properties.

    This includes the code of nested functions. Anything that is not a method yields nothing.
    """
    pending = [method]
    seen_ids = set()
    while pending:
        item = pending.pop()
        if id(item) in seen_ids:
            continue
        seen_ids.add(id(item))

        if type(item) is FunctionType:
            pending.append(item.__code__)
            pending.append(vars(item).get("__wrapped__"))
        elif type(item) is property:
            pending.append(item.fget)
            pending.append(item.fset)
        elif type(item) in (classmethod, staticmethod):
            pending.append(item.__func__)
        elif type(item) is CodeType:
            pending.extend(item.co_consts)  # The code of nested functions is among the constants.
            yield item


# --- Keys of dicts and members of sets ------------------------------------------------------------

MAX_EQUAL_HASHES: Final = 256  # Ordinary keys collide too, for example hash(-1) == hash(-2).

# The CPU time allowed for filling one set or dict. Ordinary keys need less than a hundredth of it.
MAX_FILL_S: Final = 0.1
MAX_FILL_S_PER_KEY: Final = 10e-6
_HASHING_TIME_FACTOR = 20  # Large keys get extra time, in proportion to how long hashing them took.
_KEYS_PER_BATCH = 256  # The clock is read after each batch.
_MAX_UNTIMED_KEYS = 4 * _KEYS_PER_BATCH

# Costs are measured in comparisons.
_DECIMAL_CONVERSION_COST = 8  # A Decimal converts the integer that it is compared with.
_PROBES_PER_COMPARISON = 128  # In the worst case, a lookup probes every slot of a hash table.

# The hashes of these types differ in each process, so an attacker cannot predict them.
_RANDOMLY_HASHED_TYPES: frozenset[type] = frozenset((str, bytes))
# Few values of these types can have the same hash: at most about 200, in the case of floats.
_RARELY_COLLIDING_TYPES: frozenset[type] = _RANDOMLY_HASHED_TYPES | {bool, float, type(None)}


class _KeyKind(Enum):
    """How an object behaves when a dict key that contains it is hashed or compared."""

    SCALAR = auto()  # examines no other object
    ARRAY_SCALAR = auto()  # a NumPy or pandas scalar, which converts the other operand to an array
    OPAQUE = auto()  # like SCALAR, but must never be converted to an array
    IDENTITY = auto()  # like OPAQUE, and equal only to itself
    SEQUENCE = auto()  # hashes or compares its items
    SET = auto()
    DICT = auto()
    OBJECT = auto()  # hashes or compares its attributes, in the application's code


_STANDARD_KEY_KINDS: dict[type, _KeyKind] = {
    **dict.fromkeys(_RARELY_COLLIDING_TYPES, _KeyKind.SCALAR),
    **dict.fromkeys((int, complex, Decimal, Fraction, UUID), _KeyKind.SCALAR),
    **dict.fromkeys((date, datetime, time, timedelta), _KeyKind.SCALAR),
    **dict.fromkeys((tuple, list), _KeyKind.SEQUENCE),
    **dict.fromkeys((set, frozenset), _KeyKind.SET),
    **dict.fromkeys((dict, OrderedDict, Counter, defaultdict, *FROZEN_DICT_TYPES), _KeyKind.DICT),
    range: _KeyKind.OPAQUE,
}
_OPAQUE_CLASSES = (tzinfo, PurePath, IPv4Address, IPv4Network, IPv6Address, IPv6Network)
_ARRAY_SCALAR_CLASSES = (
    *(f"numpy:{name}" for name in ("bool_", "number", "character", "datetime64")),
    *(f"pandas:{name}" for name in ("Timestamp", "Timedelta", "Period", "Interval")),
    *(f"pandas.api.typing:{name}" for name in ("NAType", "NaTType")),
)


def checked_keys(keys: Sequence[Any]) -> Iterable[Any]:
    """Check that untrusted keys are safe to put into one set or dict, and return them.

    An attacker could otherwise choose keys whose hashes collide, so that filling the dict takes
    quadratic time. No key is hashed before its type is known to be allowed, and none is compared.

    Raises:
        TypeError: A key contains a type that is not allowed.
        ValueError: Too many hashes collide. This may also be raised while iterating over the
            result.
    """
    # An attacker cannot predict randomized hashes, such as those of strings.
    key_types = set(map(type, keys))
    if key_types <= _RANDOMLY_HASHED_TYPES:
        return keys

    # Few small ints or floats can have the same hash, so a time limit is protection enough.
    are_small_ints = key_types == {int} and min(keys) >= -(2**64) and max(keys) <= 2**64
    if are_small_ints or key_types <= _RARELY_COLLIDING_TYPES:
        return _with_time_limit(keys)

    # For any other keys, look for actual collisions.
    _check_key_types(keys)
    started_at = thread_time()
    hashes = list(map(hash, keys))
    hashing_s = thread_time() - started_at
    _check_collisions(keys, hashes)

    # The caller will hash the keys again, so extend its time limit by what that may take.
    return _with_time_limit(keys, extra_s=_HASHING_TIME_FACTOR * hashing_s)


def is_scalar(kind: type) -> bool:
    """Return whether this is a supported type whose objects contain no other values."""
    try:
        return _classify(kind) in (_KeyKind.SCALAR, _KeyKind.ARRAY_SCALAR, _KeyKind.OPAQUE)
    except TypeError:
        return False


@lru_cache(MAX_CLASSES)
def _classify(cls: type) -> _KeyKind:
    """Return how instances of a class are hashed and compared when they are part of a dict key.

    Raises:
        TypeError: The class is not allowed in a key.
    """
    if cls in _STANDARD_KEY_KINDS:
        return _STANDARD_KEY_KINDS[cls]
    if issubclass(cls, Enum):
        return _KeyKind.SCALAR
    if any(derives_from(cls, name) for name in _ARRAY_SCALAR_CLASSES):
        return _KeyKind.ARRAY_SCALAR
    if issubclass(cls, _OPAQUE_CLASSES) or derives_from(cls, PYDANTIC_URL):
        return _KeyKind.OPAQUE
    if issubclass(cls, tuple):
        return _KeyKind.SEQUENCE
    if is_dataclass(cls) or derives_from(cls, PYDANTIC_MODEL):
        return _KeyKind.IDENTITY if _compares_by_identity(cls) else _KeyKind.OBJECT

    raise TypeError(
        f"{cls.__qualname__} is not allowed within a dict key, a member of a set or a label of an "
        "index; use plain values there, or pass serializer='pickle' to the client"
    )


def _compares_by_identity(cls: type) -> bool:
    members = definitions(cls)
    return all(members[name] is vars(object)[name] for name in ("__hash__", "__eq__"))


def _sequence_items(sequence: Any) -> Iterable[Any]:
    if type(sequence) is list:
        return sequence
    return tuple.__iter__(sequence)  # A named tuple may override ``__iter__``.


_ChildGetters = Mapping[_KeyKind, Callable[[Any], Iterable[Any]]]

# The keys of an inner set or dict are left out, because they have had a check of their own.
_UNCHECKED_CHILDREN: _ChildGetters = {
    _KeyKind.SEQUENCE: _sequence_items,
    _KeyKind.DICT: lambda item: item.values(),
    _KeyKind.OBJECT: lambda item: attributes(item).values(),
}
_COMPARED_CHILDREN: _ChildGetters = {
    **_UNCHECKED_CHILDREN,
    _KeyKind.SET: iter,
    _KeyKind.DICT: lambda item: chain(item.keys(), item.values()),
}


def _walk_levels(
    items: Sequence[Any], child_getters: _ChildGetters
) -> Iterator[tuple[Sequence[Any], dict[type, _KeyKind]]]:
    """Walk nested containers breadth-first, and yield all the items of one depth at a time.

    Args:
        items: The outermost objects.
        child_getters: For each kind of container to descend into, a function that returns the
            children of such a container.

    Yields:
        The items at one depth, and the classification of each type that occurs among them.

    Raises:
        TypeError: An item has a type that is not allowed in a key.
    """
    while items:
        item_types = set(map(type, items))
        kind_by_type = {cls: _classify(cls) for cls in item_types}
        yield items, kind_by_type

        getter_by_type = {
            cls: child_getters[kind] for cls, kind in kind_by_type.items() if kind in child_getters
        }
        children: list[Any] = []
        for item in items:
            if type(item) in getter_by_type:
                get_children = getter_by_type[type(item)]
                children.extend(get_children(item))
        items = children


def _check_key_types(keys: Sequence[Any]) -> None:
    """Raise TypeError if the keys contain, at any depth, a type that is not safe to hash."""
    levels = _walk_levels(keys, _UNCHECKED_CHILDREN)
    for depth, (_, kind_by_type) in enumerate(levels):
        # The ``__hash__`` of an application's class might iterate over a huge range inside it.
        if depth > 0 and range in kind_by_type:
            raise TypeError(
                "a range is not allowed within a dict key, a member of a set or a label of an "
                "index; use a tuple"
            )


def _check_collisions(keys: Sequence[Any], hashes: list[int]) -> None:
    """Raise ValueError if keys with equal hashes would be unsafe or too slow to compare."""
    # The attacker has chosen the hashes too, so even counting them needs a time limit.
    distinct_hashes = set(_with_time_limit(hashes))
    if len(distinct_hashes) == len(hashes):
        return

    hash_counts = Counter(_with_time_limit(hashes))
    colliding_keys = [
        key for key, key_hash in zip(keys, hashes, strict=True) if hash_counts[key_hash] > 1
    ]
    comparisons_per_key = max(hash_counts.values())
    for group in _comparison_groups(colliding_keys):
        _check_comparison_cost(group, comparisons_per_key)


def _comparison_groups(keys: list[Any]) -> Iterator[list[Any]]:
    """Yield the groups of objects that may be compared with each other when these keys collide.

    Tuples are compared position by position. So the keys ``(1, "a")`` and ``(2, "b")`` give the
    groups ``[1, 2]`` and ``["a", "b"]``. Keys that are not all tuples form a single group.
    """
    pending = [keys]
    while pending:
        group = pending.pop()

        items_by_position = defaultdict(list)
        if all(type(member) is tuple for member in group):
            for member in group:
                for position, item in enumerate(member):
                    items_by_position[position].append(item)

        if items_by_position:
            pending.extend(items_by_position.values())  # They may be tuples in turn.
        else:
            yield group


def _check_comparison_cost(colliding_keys: Sequence[Any], comparisons_per_key: int) -> None:
    """Raise ValueError if comparing keys that have equal hashes could be unsafe or too slow.

    The cost multiplies with each level of nesting, because comparing two inner sets looks up all
    of their members, which may collide in turn.
    """
    cost = comparisons_per_key
    for items, kind_by_type in _walk_levels(colliding_keys, _COMPARED_CHILDREN):
        # Comparing a NumPy or pandas scalar with a non-scalar would convert the other object to an
        # array, which an attacker could exploit.
        kinds = set(kind_by_type.values())
        has_only_scalars = kinds <= {_KeyKind.ARRAY_SCALAR, _KeyKind.SCALAR}
        if _KeyKind.ARRAY_SCALAR in kinds and not has_only_scalars:
            raise ValueError(
                "dict keys or set members with equal hashes mix scalars of numpy or pandas with "
                "other objects, which cannot be compared safely; convert the scalars to Python's "
                "types"
            )

        hash_tables = [
            item for item in items if kind_by_type[type(item)] in (_KeyKind.SET, _KeyKind.DICT)
        ]
        if hash_tables:
            cost *= max(_lookup_cost(table) for table in hash_tables)

        # A Decimal first converts the int or Fraction that it is compared with.
        if Decimal in kind_by_type and (int in kind_by_type or Fraction in kind_by_type):
            cost *= _DECIMAL_CONVERSION_COST

        if cost > MAX_EQUAL_HASHES:
            raise _too_many_collisions_error()


def _lookup_cost(table: Collection[Any]) -> int:
    """Return the worst-case cost of one lookup in a set or dict, measured in comparisons."""
    hashes = list(map(hash, table))
    hash_counts = Counter(_with_time_limit(hashes))
    most_collisions = max(hash_counts.values(), default=1)
    return most_collisions + len(table) // _PROBES_PER_COMPARISON


def _with_time_limit(keys: Sequence[Any], extra_s: float = 0.0) -> Iterable[Any]:
    """Wrap the keys in an iterable that raises ValueError if its consumer uses too much CPU time.

    Numbers with different hashes can still be chosen to probe the same slots of Python's hash
    table, and only timing reveals that.
    """
    if len(keys) <= _MAX_UNTIMED_KEYS:
        return keys

    limit_s = MAX_FILL_S + MAX_FILL_S_PER_KEY * len(keys) + extra_s
    return chain.from_iterable(_timed_batches(keys, limit_s))


def _timed_batches(keys: Sequence[Any], limit_s: float) -> Iterator[Sequence[Any]]:
    """Yield the keys in batches, raising ValueError once the consumer has used up its CPU time."""
    started_at = thread_time()
    batch_started_at = started_at
    slowest_batch_s = 0.0

    for start in range(0, len(keys), _KEYS_PER_BATCH):
        yield keys[start : start + _KEYS_PER_BATCH]

        now = thread_time()
        slowest_batch_s = max(slowest_batch_s, now - batch_started_at)
        batch_started_at = now

        # Ignore the slowest batch, because the garbage collector may have run during it.
        used_s = now - started_at - slowest_batch_s
        if used_s > limit_s:
            raise _too_many_collisions_error()


def _too_many_collisions_error() -> ValueError:
    return ValueError(
        "too many dict keys or set members have colliding hashes; store them in a list"
    )
