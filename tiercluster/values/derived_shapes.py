"""Derives a shape for an application's enums, named tuples, dataclasses and pydantic models."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import fields
from enum import KEEP, Enum, Flag
from itertools import chain
from typing import Any, Final, cast

from .allowed import (
    MAX_TEXT_CHARS,
    PYDANTIC_MODEL,
    PYDANTIC_URL,
    AttributeChecker,
    are_strings,
    require_type,
)
from .classes import (
    ALIAS,
    attributes,
    attributes_of_each,
    class_named,
    definitions,
    derives_from,
    each_with_attributes,
    native_base,
    with_attributes,
)
from .columns import (
    Columns,
)
from .shapes import Shape
from .standard_shapes import check_no_attributes, constructor_shape, flatten_items, text_shape

MAX_FLAG_VALUES: Final = 10_000  # the most combinations of a `Flag` that is not an `IntFlag`

# Set while the result of a cached function is encoded, which can be stored as a pickle instead.
needs_type_arguments = ContextVar("tiercluster_needs_type_arguments", default=False)


# What to do about an unsupported class, by its base class. The first match applies.
_ADVICE_BY_BASE = {
    "PIL.Image:Image": "store its copy(), which has only the current frame",
    "torch.nn:Module": "store its state_dict()",
    "scipy.sparse._base:_spbase": "convert it with tocsr()",
    "builtins:str": "convert it with str()",
    "collections:UserDict": "convert it with dict()",
    "builtins:object": "use plain values, a dataclass or a pydantic model",
}


def derive_shape(cls: type) -> Shape:
    """Work out how to store an enum, a named tuple, a dataclass or a pydantic type.

    Raises:
        TypeError: The class is none of those, or is not safe to rebuild.
    """
    if issubclass(cls, Flag):
        return Shape(_flag_components, _make_flag)
    if issubclass(cls, Enum):
        return Shape(_enum_components, _make_enum)

    members = definitions(cls)
    if "__del__" in members:  # It would run with whatever attributes an attacker has chosen.
        raise TypeError(f"{cls.__qualname__} has a __del__ method; store its data instead")

    if issubclass(cls, tuple) and "_fields" in members:
        return Shape(_named_tuple_components, _make_named_tuple)
    if "__dataclass_fields__" in members:
        field_names = [field.name for field in fields(cast(Any, cls))]
        return _RecordCodec(cls, field_names).as_shape()
    if derives_from(cls, PYDANTIC_MODEL):
        field_names = list(getattr(cls, "model_fields", ()))
        return _RecordCodec(cls, field_names).as_shape()
    if derives_from(cls, PYDANTIC_URL):
        return text_shape(MAX_TEXT_CHARS)
    if cls is class_named("pydantic_core:TzInfo"):  # the zone of each time that pydantic parses
        return constructor_shape(_pydantic_zone_arguments, signatures=[(float,)])

    advice = next(advice for base, advice in _ADVICE_BY_BASE.items() if derives_from(cls, base))
    raise TypeError(
        f"{cls.__qualname__} cannot be serialized without changing its type; {advice}, call "
        "tiercluster.register_type() for it, or pass serializer='pickle' to the client"
    )


def class_changed_error(cls: type) -> ValueError:
    return ValueError(f"{cls.__qualname__} has changed since the value was stored")


def _pydantic_zone_arguments(zone: Any) -> list[float]:
    return [zone.utcoffset(None).total_seconds()]


def _flag_components(flag: Flag) -> list[int]:
    bits = flag.value
    _check_flag_bits(type(flag), bits)
    return [bits]


def _check_flag_bits(cls: Any, bits: Any) -> None:
    """Raise ValueError unless a `Flag` can be created from this value without running user code."""
    if type(bits) is not int:
        raise class_changed_error(cls)

    # Python calls ``_missing_`` for any value that is not a declared member.
    overrides_missing = getattr(cls._missing_, "__module__", None) != Flag.__module__
    if overrides_missing and all(member.value != bits for member in cls.__members__.values()):
        raise ValueError(
            f"{cls.__qualname__} overrides _missing_, so only its declared members are supported; "
            "store the flag's .value instead"
        )


def _make_flag(cls: Any, bits: Any) -> Any:
    """Create a `Flag` from an untrusted integer.

    Python caches every combination of flags forever, so an attacker could use them to fill the
    memory. We remove a new `IntFlag` from that cache again. Other flags are compared by identity,
    so they have to stay, and we limit their number instead.
    """
    _check_flag_bits(cls, bits)
    cached_flags = cls._value2member_map_
    if bits in cached_flags:
        return cached_flags[bits]

    has_unknown_bits = bits & ~cls._flag_mask_
    if bits < 0 or (has_unknown_bits and cls._boundary_ is not KEEP):
        raise class_changed_error(cls)

    is_int_flag = issubclass(cls, int)
    if not is_int_flag and len(cached_flags) >= MAX_FLAG_VALUES:
        raise ValueError(
            f"this process has reached the limit of {MAX_FLAG_VALUES} combinations of "
            f"{cls.__qualname__} flags; make the class an IntFlag, or store the flag's .value"
        )

    # Calling the class itself would run its metaclass, which the application may have replaced.
    flag = require_type(cls, Enum.__new__(cls, bits))
    if is_int_flag:
        cached_flags.pop(bits, None)
    return flag


def _enum_components(member: Enum) -> list[str]:
    if type(member).__members__.get(member.name) is not member:
        raise TypeError(f"{member!r} is not a member of its enum; store its value")
    return [member.name]


def _make_enum(cls: type[Enum], *components: Any) -> Enum:
    """Return the member of an enum whose name is the only component."""
    if len(components) != 1:
        raise class_changed_error(cls)

    (name,) = components
    if type(name) is not str or name not in cls.__members__:
        raise class_changed_error(cls)
    return cls.__members__[name]


def _named_tuple_components(item: Any) -> list[Any]:
    check_no_attributes(item)
    return [" ".join(item._fields), *item]


def _make_named_tuple(cls: Any, stored_fields: Any, *values: Any) -> Any:
    require_type(str, stored_fields)
    if stored_fields != " ".join(cls._fields) or len(values) != len(cls._fields):
        raise class_changed_error(cls)
    return tuple.__new__(cls, values)


class _RecordCodec:
    """Stores the instances of a dataclass or a pydantic model as their attributes.

    Raises:
        TypeError: The class has native state, which its attributes do not show.
    """

    def __init__(self, cls: type, field_names: list[str]) -> None:
        """Prepare to store the instances of a dataclass or pydantic model that has these fields.

        Raises:
            TypeError: The class derives from a native type with hidden state, such as `list`.
        """
        if native_base(cls) is not object:
            raise TypeError(f"{cls.__qualname__} has state besides its fields, which would be lost")

        self._class = cls
        self._may_have_type_arguments = cls.__dictoffset__ != 0 and hasattr(
            cls, "__class_getitem__"
        )
        self._field_names = set(field_names)
        self._checker = AttributeChecker(cls, field_names)

        # The names are stored as one string, so that a reader can tell if the class has changed.
        self._field_list = " ".join(field_names)
        # This may differ from the field names, because pydantic allows spaces in those.
        self._field_list_words = set(self._field_list.split())

    def as_shape(self) -> Shape:
        columns = Columns(split=self._split_list, join=self._join_list)
        return Shape(self._components, self._make, columns=columns)

    def _components(self, instance: Any) -> list[Any]:
        """Return the name and the value of each attribute, as in ``["x", 1, "y", 2]``."""
        self._check_type_arguments([instance])
        state = attributes(instance)
        self._checker.check([state])
        components = flatten_items(state)

        # A reader needs the field names to tell whether the class has changed. Usually they are
        # the same as the attribute names, and need not be stored again.
        if state.keys() != self._field_names:
            components.append(self._field_list)
        return components

    def _make(self, cls: type, *components: Any) -> Any:
        """Rebuild an instance from untrusted attribute names and values, which alternate.

        Raises:
            ValueError: An attribute is not allowed, or the fields of the class have changed.
        """
        names = components[::2]
        values = components[1::2]
        if not are_strings(names):
            raise ValueError("the name of an attribute is not a string")
        state = dict(zip(names, values, strict=False))

        # Check that the class still has the fields that it had when the value was written. Those
        # are the attribute names, unless an extra component at the end lists them.
        has_field_list = len(components) % 2 == 1
        if has_field_list:
            self._check_field_list(components[-1])
        elif state.keys() != self._field_names:
            raise class_changed_error(cls)

        self._checker.check([state])
        return with_attributes(cls, state)

    def _split_list(self, instances: list[Any]) -> list[Any]:
        """Convert a long list of instances to the field names and a list of attribute dicts."""
        self._check_type_arguments(instances)
        states = attributes_of_each(self._class, instances)
        self._check_states(states)
        return [self._field_list, states]

    def _join_list(self, cls: type, field_list: Any, states: Any) -> list[Any]:
        """Reverse `_split_list`, for untrusted data."""
        self._check_field_list(require_type(str, field_list))
        self._check_states(require_type(list, states))
        return each_with_attributes(cls, states)

    def _check_type_arguments(self, instances: list[Any]) -> None:
        """Raise TypeError for a ``Box[int]`` if it must not come back as a plain ``Box``."""
        if not (self._may_have_type_arguments and needs_type_arguments.get()):
            return
        if any(ALIAS in vars(instance) for instance in instances):
            raise TypeError(f"the type arguments of {self._class.__qualname__} would be lost")

    def _check_field_list(self, stored_field_list: str) -> None:
        if set(stored_field_list.split()) != self._field_list_words:
            raise class_changed_error(self._class)

    def _check_states(self, states: list[Any]) -> None:
        are_dicts = set(map(type, states)) == {dict}
        if not are_dicts or not are_strings(chain.from_iterable(states)):
            raise ValueError("the name of an attribute is not a string")
        self._checker.check(states)
