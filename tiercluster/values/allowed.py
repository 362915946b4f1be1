"""What a stored value may contain: lengths of texts, attributes of objects, and keys.

Anyone who may write a key chooses the bytes that other clients decode. The writer and the reader
call the same checks, so a value that cannot be read is not stored. Each check raises ValueError or
TypeError. The reasons: docs/design/values.md#the-safe-codec.
"""

from __future__ import annotations

import dis
import re
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum, auto
from fractions import Fraction
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from itertools import chain, filterfalse
from pathlib import PurePath
from time import thread_time
from types import CodeType, FunctionType, MemberDescriptorType
from typing import Any, Final
from uuid import UUID

from .classes import MAX_CLASSES, attributes, definitions, derives_from, module_of

MODEL: Final = "pydantic.main:BaseModel"
URL: Final = "pydantic.networks:AnyUrl"
LEAVES: Final[frozenset[type]] = frozenset((str, bytes, int, float, bool, type(None)))


def are_leaves(items: Iterable[Any]) -> bool:
    return LEAVES.issuperset(map(type, items))


def require_type(kind: type, component: Any) -> Any:
    """Return the decoded component, raising ValueError unless its type is exactly ``kind``.

    A hostile writer may have put a range of 2**60 numbers where a list is expected.
    """
    if type(component) is not kind:
        raise ValueError(f"expected {kind.__name__}, found {type(component).__name__}")
    return component


# --- Texts ----------------------------------------------------------------------------------------

MAX_NAME_CHARS: Final = 1024  # of a class, a time zone, a date or an IP address
MAX_TEXT_CHARS: Final = 32 * 1024  # of a Decimal, a path or a URL


def checked_text(text: Any, max_chars: int = MAX_NAME_CHARS) -> str:
    """Return a string that is about to be parsed; ValueError if it is no `str` or is too long.

    Strings that are only data have no such limit.
    """
    if type(text) is str and len(text) <= max_chars:
        return text
    start = require_type(str, text)[:30]
    raise ValueError(f"{start!r}... has more than {max_chars} characters; store it as a string")


_DIVIDED_UNIT = re.compile(r"([Mm]8|datetime64|timedelta64)\[[^\[\],]*/(?![A-Za-z])")  # not km/h


def check_dtype_names(text: str) -> None:
    """Raise ValueError if the text names a numpy time dtype with a divided unit.

    Use this for any text in which a library will look for a dtype when the value is converted or
    saved. numpy's parser kills the process if the unit is divided by zero: ``M8[s/0]``.
    """
    if found := _DIVIDED_UNIT.search(text):
        raise ValueError(f"the dtype {found[0]!r:.100}... divides its unit; name a whole unit")


# --- Attributes -----------------------------------------------------------------------------------

States = Sequence[dict[str, Any]]  # one dict of attributes per object

_TEXT: frozenset[type] = frozenset((str,))
_FIELDS_SET = "__pydantic_fields_set__"
_EXTRA = "__pydantic_extra__"
_PRIVATE = "__pydantic_private__"


def are_strings(items: Iterable[Any]) -> bool:
    return _TEXT.issuperset(map(type, items))


def attribute_check(kind: type, fields: Collection[str]) -> Callable[[States], None]:
    """Return a function that raises ValueError if objects of this class have unsafe attributes.

    The function allows:

    - the fields, slots and cached properties of the class, and a field's name after an underscore,
      where descriptors keep their values;
    - names that the methods of the class assign, unless they would hide a method or a property;
    - public names that the class does not define.

    Special names, such as ``__array_interface__``, are never allowed: Python and its libraries
    follow them as instructions. The exception is the state of a pydantic model, checked below.
    """
    defined = definitions(kind)
    is_model = derives_from(kind, MODEL)
    stores = [name for name, definition in defined.items() if _is_storage(definition)]
    assigned = [*_assigned_names(kind), *(f"_{name}" for name in fields)]
    own = [*fields, *stores, *(name for name in assigned if not _is_code(defined.get(name)))]
    known = {name for name in own if not is_special(name)}
    known.update((_FIELDS_SET, _EXTRA, _PRIVATE) if is_model else ())

    def check(states: States) -> None:
        for name in filterfalse(known.__contains__, chain.from_iterable(states)):
            if require_type(str, name).startswith("_") or name in defined:
                raise _not_allowed(kind, name)
        if is_model:
            _check_models(kind, states)

    return check


def _check_models(kind: Any, states: States) -> None:
    """Validate pydantic's internal state, whose extra and private items act as attributes."""
    given = [require_type(set, values[_FIELDS_SET]) for values in states if _FIELDS_SET in values]
    if not are_strings(chain.from_iterable(given)):
        raise _not_allowed(kind, _FIELDS_SET)
    for values in states:
        if (extra := values.get(_EXTRA)) is not None:
            for name in require_type(dict, extra):
                if is_special(require_type(str, name)) or kind.model_config.get("extra") != "allow":
                    raise _not_allowed(kind, name)
        if (private := values.get(_PRIVATE)) is not None:
            for name in require_type(dict, private):
                if require_type(str, name) not in kind.__private_attributes__:
                    raise _not_allowed(kind, name)


def _not_allowed(kind: type, name: str) -> ValueError:
    dump = "store its model_dump(), or " if derives_from(kind, MODEL) else ""
    return ValueError(
        f"the attribute {name!r:.100} is not allowed on {kind.__qualname__}; {dump}make the "
        "attribute a field with an ordinary name, or delete it"
    )


def is_special(name: str) -> bool:
    """Return whether a name has the form of Python's special names, such as ``__init__``."""
    return name.startswith("__") and name.endswith("__")


def _is_storage(definition: Any) -> bool:
    kind = type(definition)  # Django and others have a `cached_property` of their own
    return kind is MemberDescriptorType or kind.__name__ == "cached_property"


def _is_code(definition: Any) -> bool:
    return callable(definition) or "__get__" in definitions(type(definition))


def _assigned_names(kind: type) -> Iterator[str]:
    """Yield the attribute names that the class's methods may assign.

    Besides the names in ``self.name = ...``, these include all string constants, because a frozen
    class assigns with ``setattr``.
    """
    for base in kind.__mro__:
        if not module_of(base).startswith("pydantic."):
            for code in chain.from_iterable(map(code_objects_of, vars(base).values())):
                steps = dis.get_instructions(code)
                yield from (step.argval for step in steps if step.opname == "STORE_ATTR")
                yield from (constant for constant in code.co_consts if type(constant) is str)


def code_objects_of(definition: Any) -> Iterator[CodeType]:
    """Yield the code objects of a method, looking inside decorators and properties."""
    left = [definition]
    seen = set()
    while left:
        if id(item := left.pop()) in seen:
            continue
        seen.add(id(item))
        if type(item) is FunctionType:
            left += (item.__code__, vars(item).get("__wrapped__"))
        elif type(item) is property:
            left += (item.fget, item.fset)
        elif type(item) in (classmethod, staticmethod):
            left.append(item.__func__)
        elif type(item) is CodeType:
            left += item.co_consts
            yield item


# --- Keys of dicts and members of sets ------------------------------------------------------------

MAX_EQUAL_HASHES: Final = 256  # ordinary keys have some: hash(-1) == hash(-2)
# The CPU time for filling one set or dict. Ordinary keys need less than a hundredth of it.
MAX_FILL_S: Final = 0.1
MAX_FILL_S_PER_KEY: Final = 10e-6
_HASH_PASSES = 20  # extra time, as a multiple of the time to hash the keys, which may be large
_BATCH_KEYS = 256
_CONVERSION_COST = 8  # in comparisons: a Decimal converts the integer that it is compared with
_MEMBERS_PER_COMPARISON = 128  # a lookup may probe all of a set: this many cost one comparison
_SALTED: frozenset[type] = frozenset((str, bytes))  # their hashes differ in each process
_WORDS: frozenset[type] = _SALTED | {bool, float, type(None)}  # at most 200-odd floats share a hash


class _Role(Enum):
    """How objects of a type behave when a dict key that contains them is hashed or compared.

    The role says which other objects are examined too: none, the items, or the attributes.
    """

    SCALAR = auto()  # examines no other object
    BROADCASTING = auto()  # a scalar of numpy or pandas: turns the other side into an array
    OPAQUE = auto()  # like SCALAR, but must not be turned into an array
    IDENTITY = auto()  # like OPAQUE, and equal only to itself
    SEQUENCE = auto()  # hashes or compares its items
    SET = auto()
    DICT = auto()
    OBJECT = auto()  # hashes or compares its attributes, in the application's code


_ROLES: dict[type, _Role] = {
    **dict.fromkeys((*_WORDS, int, complex, Decimal, Fraction, UUID), _Role.SCALAR),
    **dict.fromkeys((date, datetime, time, timedelta), _Role.SCALAR),
    **dict.fromkeys((tuple, list), _Role.SEQUENCE),
    **dict.fromkeys((set, frozenset), _Role.SET),
    **dict.fromkeys((dict, OrderedDict, Counter, defaultdict), _Role.DICT),
    range: _Role.OPAQUE,
}
_COMPARISON = ("__hash__", "__eq__")
_OPAQUE = (tzinfo, PurePath, IPv4Address, IPv4Network, IPv6Address, IPv6Network)
_BROADCASTING = (
    *(f"numpy:{name}" for name in ("bool_", "number", "character", "datetime64")),
    *(f"pandas:{name}" for name in ("Timestamp", "Timedelta", "Period", "Interval")),
    *(f"pandas.api.typing:{name}" for name in ("NAType", "NaTType")),
)


def checked_keys(keys: Sequence[Any]) -> Iterable[Any]:
    """Check that untrusted keys are safe to put into one set or dict, and return them.

    No key is hashed before its type is known to be allowed, and no keys are compared here.

    Raises:
        TypeError: A key contains a type that is not allowed.
        ValueError: Too many hashes collide. This may also be raised while iterating over the
            result.
    """
    kinds = set(map(type, keys))
    if kinds <= _SALTED:
        return keys
    if kinds <= _WORDS or (kinds == {int} and min(keys) >= -(2**64) and max(keys) <= 2**64):
        return _timed(keys, 0)
    _check_types(keys)
    start_s = thread_time()
    hashes = list(map(hash, keys))
    hashing_s = thread_time() - start_s
    if len(set(_timed(hashes, 0))) < len(hashes):
        counts = Counter(_timed(hashes, 0))
        colliding = [key for key, hashed in zip(keys, hashes, strict=True) if counts[hashed] > 1]
        repeats = max(counts.values())
        for items in _by_position(colliding):
            _check_comparisons(items, repeats)
    return _timed(keys, hashing_s)


def is_scalar(kind: type) -> bool:
    """Whether this is a supported type whose objects contain no other values."""
    try:
        return _role(kind) in (_Role.SCALAR, _Role.BROADCASTING, _Role.OPAQUE)
    except TypeError:
        return False


@lru_cache(MAX_CLASSES)
def _role(kind: type) -> _Role:
    if kind in _ROLES:
        return _ROLES[kind]
    if issubclass(kind, Enum):
        return _Role.SCALAR
    if any(derives_from(kind, name) for name in _BROADCASTING):
        return _Role.BROADCASTING
    if issubclass(kind, _OPAQUE) or derives_from(kind, URL):
        return _Role.OPAQUE
    if issubclass(kind, tuple):
        return _Role.SEQUENCE
    if is_dataclass(kind) or derives_from(kind, MODEL):
        by_identity = all(definitions(kind)[name] is vars(object)[name] for name in _COMPARISON)
        return _Role.IDENTITY if by_identity else _Role.OBJECT
    raise TypeError(
        f"{kind.__qualname__} is not allowed within a key, a member of a set or a label; use plain "
        "values there, or pass serializer='pickle' to the client"
    )


# The keys of an inner set or dict have had a check of their own.
_UNCHECKED: dict[_Role, Callable[[Any], Iterable[Any]]] = {
    _Role.SEQUENCE: lambda item: tuple.__iter__(item) if type(item) is not list else item,
    _Role.DICT: dict.values,
    _Role.OBJECT: lambda item: attributes(item).values(),
}
_COMPARED: dict[_Role, Callable[[Any], Iterable[Any]]] = {
    **_UNCHECKED,
    _Role.SET: iter,
    _Role.DICT: lambda item: chain(item, item.values()),
}


def _levels(
    items: Sequence[Any], inner: Mapping[_Role, Callable[[Any], Iterable[Any]]]
) -> Iterator[tuple[Sequence[Any], dict[type, _Role]]]:
    """Walk nested items breadth-first, and yield each level's items and the roles of their types.

    A role says how a type is hashed and compared. ``inner`` maps each role to descend into to a
    function that returns an item's children.
    """
    while items:
        roles = {kind: _role(kind) for kind in set(map(type, items))}
        yield items, roles
        opens = {kind: inner[role] for kind, role in roles.items() if role in inner}
        items = [
            child for item in items if type(item) in opens for child in opens[type(item)](item)
        ]


def _check_types(keys: Sequence[Any]) -> None:
    for depth, (_, roles) in enumerate(_levels(keys, _UNCHECKED)):
        if depth and range in roles:  # an application's ``__hash__`` might iterate over it
            raise TypeError("a range is not allowed within a key, a member or a label; use a tuple")


def _by_position(keys: list[Any]) -> Iterator[list[Any]]:
    """Yield groups of items that may be compared with each other when these keys collide.

    Plain tuples are compared position by position, so the items at each position form a group.
    """
    groups = [keys]
    while groups:
        group = groups.pop()
        positions = defaultdict(list)
        if all(type(item) is tuple for item in group):
            for at, item in chain.from_iterable(map(enumerate, group)):
                positions[at].append(item)
        groups += positions.values()
        if not positions:
            yield group


def _check_comparisons(colliding: Sequence[Any], repeats: int) -> None:
    """Raise ValueError if comparing these keys with equal hashes could be too expensive.

    ``repeats`` is how often one key is compared. It multiplies with each level of nesting, because
    comparing two inner sets looks up all their members.
    """
    for items, roles in _levels(colliding, _COMPARED):
        found = set(roles.values())
        if _Role.BROADCASTING in found and not found <= {_Role.BROADCASTING, _Role.SCALAR}:
            raise ValueError(
                "keys or members with equal hashes mix scalars of numpy or pandas with other "
                "objects; convert the scalars to Python's types"
            )
        tables = (item for item in items if roles[type(item)] in (_Role.SET, _Role.DICT))
        repeats *= max(map(_lookup_cost, tables), default=1)
        if Decimal in roles and (int in roles or Fraction in roles):
            repeats *= _CONVERSION_COST
        if repeats > MAX_EQUAL_HASHES:
            raise _too_many_collisions()


def _lookup_cost(keys: Collection[Any]) -> int:
    """Return the worst-case cost of one lookup in this set or dict, in comparisons."""
    equal_hashes = max(Counter(_timed(list(map(hash, keys)), 0)).values(), default=1)
    return equal_hashes + len(keys) // _MEMBERS_PER_COMPARISON


def _timed(keys: Sequence[Any], hashing_s: float) -> Iterable[Any]:
    """Wrap the keys in an iterable that raises ValueError if its consumer uses too much CPU time.

    Numbers with different hashes can still be chosen to probe the same slots of Python's hash
    table, and only timing reveals that.
    """
    if len(keys) <= 4 * _BATCH_KEYS:
        return keys
    allowed_s = MAX_FILL_S + MAX_FILL_S_PER_KEY * len(keys) + _HASH_PASSES * hashing_s
    return chain.from_iterable(_batches(keys, allowed_s))


def _batches(keys: Sequence[Any], allowed_s: float) -> Iterator[Sequence[Any]]:
    start_s = last_s = thread_time()
    longest_s = 0.0  # the slowest batch is not counted: the garbage collector may have run
    for at in range(0, len(keys), _BATCH_KEYS):
        yield keys[at : at + _BATCH_KEYS]
        now_s = thread_time()
        longest_s = max(longest_s, now_s - last_s)
        last_s = now_s
        if now_s - start_s - longest_s > allowed_s:
            raise _too_many_collisions()


def _too_many_collisions() -> ValueError:
    return ValueError("too many keys or members have colliding hashes; store them in a list")
