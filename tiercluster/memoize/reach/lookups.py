"""Decides whether a lookup such as ``.name`` or ``[key]`` only fetches a stored value.

Such a lookup is *plain*: we can repeat it without running any code, and its result reveals nothing
about the container's other contents. Any class qualifies that leaves the lookup to Python. So does
a library's class whose ``__getattr__`` or ``__getitem__`` begins with ``return self.table[key]``.
The one exception is a field of a lazy settings object, which only its library can fetch.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from itertools import dropwhile, islice
from types import CodeType, FunctionType, MemberDescriptorType, SimpleNamespace
from typing import Any, NamedTuple

from tiercluster.memoize.code.instructions import MAX_CODES, instructions_of
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.code.variable_uses import Lookup, Selector
from tiercluster.memoize.hashing.clients import may_be_client
from tiercluster.memoize.hashing.constants import DECLARED_CONSTANTS
from tiercluster.memoize.hashing.states import is_proxy
from tiercluster.values.classes import has_instance_dict, native_base, package_of
from tiercluster.values.shape_registry import registered_shape

Accessor = Callable[[Any, Any, Any], Any]  # takes a value, a key and a default, as `getattr` does

_PLAIN_BASES = (object, tuple, dict, OrderedDict, SimpleNamespace)
_DATA_PACKAGES = ("builtins", "abc", "argparse", "typing", "pydantic", "pydantic_settings")
_ATTRIBUTE_HOOKS = ("__getattr__", "__getattribute__", "__class__", "__cache_key__")
_METHODS = {Lookup.ATTRIBUTE: "__getattr__", Lookup.SUBSCRIPT: "__getitem__", Lookup.GET: "get"}


class PlainLookup(NamedTuple):
    """How to repeat a lookup.

    Attributes:
        is_plain_if_missing: Whether a missing key runs no code, and gives an error or the default.
    """

    accessor: Accessor
    is_plain_if_missing: bool


def find_plain_lookup(value: Any, selector: Selector) -> PlainLookup | None:
    """Return a function that does ``value.name`` or ``value[key]`` without running any code.

    If a cached function reads only ``config.rate``, we want to hash only that attribute. That is
    safe only if the lookup just fetches a stored value. Return None if it may run code, as a
    property does, so that the whole value is hashed instead.

    ``selector`` has the kind of lookup, and its name or key.
    """
    if id(value) in DECLARED_CONSTANTS:
        return None  # the hash of the whole value is already known, so using it is cheaper

    # A built-in container runs no custom code, even if the key is missing.
    cls: type = type(value)
    if cls in (list, tuple):
        is_index = selector.lookup is Lookup.SUBSCRIPT
        return PlainLookup(_get_element, is_plain_if_missing=True) if is_index else None
    if cls in (dict, OrderedDict):
        is_key = selector.lookup is not Lookup.ATTRIBUTE
        return PlainLookup(dict.get, is_plain_if_missing=True) if is_key else None
    if selector.lookup is Lookup.ATTRIBUTE and _is_field_of_lazy_settings(cls, selector.key):
        return PlainLookup(_get_setting, is_plain_if_missing=True)
    if not _is_plain_class(cls):
        return None

    if selector.lookup is Lookup.ATTRIBUTE:
        return _find_attribute_lookup(value, selector.key)

    # ``value[key]`` and ``value.get(key)`` are safe if the class has inherited them from `dict`, or
    # if its method only forwards the lookup, as in ``return self.table[key]``.
    method = _METHODS[selector.lookup]
    if _class_member(cls, method) is vars(dict)[method]:
        runs_code_if_missing = hasattr(cls, "__missing__")  # as a `defaultdict` does
        return PlainLookup(dict.get, is_plain_if_missing=not runs_code_if_missing)
    return _find_forwarded_lookup(cls, selector.lookup)


def _find_attribute_lookup(value: Any, name: str) -> PlainLookup | None:
    """Return how to read an object's attribute without running code; None if that is impossible."""
    cls: type = type(value)
    if _is_stored_attribute(value, name):
        if is_proxy(cls):
            return None  # it may only have cached the attribute of another object
        return PlainLookup(_get_stored_attribute, is_plain_if_missing=False)

    is_class_member = any(name in vars(base) for base in cls.__mro__)
    if is_class_member:
        return None
    return _find_forwarded_lookup(cls, Lookup.ATTRIBUTE)


def _is_field_of_lazy_settings(cls: type, name: str) -> bool:
    """Return whether an attribute is a setting that a library's proxy fetches, as Django's does.

    Such a proxy cannot be hashed, so we let the library make the lookup, and hash what it returns.
    """
    is_field = name.isupper() or (cls.__name__.endswith("Settings") and not name.startswith("_"))
    return is_field and is_proxy(cls) and not any(name in vars(base) for base in cls.__mro__)


def _get_setting(settings: Any, name: str, default: Any) -> Any:
    try:
        return getattr(settings, name)
    except AttributeError:
        return default
    except Exception:  # noqa: BLE001 - from the user's settings; the function will get it too
        return settings  # which cannot be hashed, so the function runs without the cache


def is_library_object(cls: type) -> bool:
    """Return whether a class, or one of its bases, comes from a library that gives it behavior."""
    return not all(
        base in _PLAIN_BASES or package_of(base) in _DATA_PACKAGES or is_user_code(base)
        for base in cls.__mro__
    )


def user_defines_any(cls: type, names: Iterable[str]) -> bool:
    return any(name in vars(base) and is_user_code(base) for base in cls.__mro__ for name in names)


def _is_plain_class(cls: type) -> bool:
    """Return whether a class leaves attribute access and hashing to the default rules."""
    if native_base(cls) not in _PLAIN_BASES or user_defines_any(cls, _ATTRIBUTE_HOOKS):
        return False
    if type(_class_member(cls, "__getattribute__")) is FunctionType:
        return False
    has_own_hash = hasattr(cls, "__cache_key__") or may_be_client(cls)
    return not (has_own_hash or registered_shape(cls))


def _class_member(cls: type, name: str) -> Any:
    return next((vars(base)[name] for base in cls.__mro__ if name in vars(base)), None)


def _is_stored_attribute(value: Any, name: str) -> bool:
    """Return whether the object itself holds the attribute, in its dict, a slot or a tuple."""
    cls: type = type(value)
    class_member = _class_member(cls, name)

    is_slot = type(class_member) is MemberDescriptorType
    is_named_tuple_field = type(class_member).__name__ == "_tuplegetter"
    if is_slot or is_named_tuple_field:
        # A slot may be empty. The slot's own descriptor serves as a marker for that case.
        empty_marker = class_member
        return _get_stored_attribute(value, name, default=empty_marker) is not empty_marker

    is_computed = hasattr(type(class_member), "__get__")  # as a property is
    return not is_computed and has_instance_dict(cls) and name in vars(value)


def _get_stored_attribute(value: Any, name: str, default: Any) -> Any:
    try:
        return object.__getattribute__(value, name)  # `getattr` might go on to ``__getattr__``
    except AttributeError:
        return default


def _get_element(sequence: Any, index: Any, default: Any) -> Any:
    try:
        return sequence[index]
    except IndexError:
        return default


# --- methods that forward a lookup ----------------------------------------------------------------


def _find_forwarded_lookup(cls: type, lookup: Lookup) -> PlainLookup | None:
    """Return how to repeat a lookup that a library's method passes on to a dict in the object."""
    method = _class_member(cls, _METHODS[lookup])
    if type(method) is not FunctionType or is_user_code(method):
        return None  # the user's own method has to be in the key, together with its class

    table_name = _forwarding_target(method.__code__)
    if table_name is None:
        return None
    accessor = partial(_get_from_table, table_name, lookup is Lookup.ATTRIBUTE)
    return PlainLookup(accessor, is_plain_if_missing=False)


@lru_cache(MAX_CODES)
def _forwarding_target(code: CodeType) -> str | None:
    """Return "table" if a method begins with ``return self.table[key]``, even inside ``try``."""
    # The instructions before the first load only set up the function or a ``try``.
    body = dropwhile(lambda op: not op.name.startswith("LOAD"), instructions_of(code))
    first_instructions: list[tuple[str, Any]] = [(op.name, op.argument) for op in islice(body, 5)]
    match first_instructions:
        case [
            ("LOAD_FAST", instance),
            ("LOAD_ATTR", str(table_name)),
            ("LOAD_FAST", key),
            ("BINARY_OP", "[]"),
            ("RETURN_VALUE", _),
        ] if (instance, key) == code.co_varnames[:2]:
            return table_name
    return None


def _get_from_table(table_name: str, is_attribute: bool, value: Any, key: Any, default: Any) -> Any:
    if is_attribute and _is_stored_attribute(value, key):  # it now hides the table's item
        return default
    if not _is_stored_attribute(value, table_name):
        return default
    table = object.__getattribute__(value, table_name)
    return table.get(key, default) if type(table) in (dict, OrderedDict) else default
