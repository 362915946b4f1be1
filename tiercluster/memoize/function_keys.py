"""The keys and tags of a cached function's results, made from its arguments."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from string import Formatter
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from tiercluster.errors import SerializationError
from tiercluster.values.classes import module_of
from tiercluster.values.keys import Key, decode_text, encode_key, encode_text
from tiercluster.values.limits import MAX_KEY_BYTES
from tiercluster.values.serialization import checked_tags

from .fingerprints import fingerprint

KeyMaker = str | Callable[..., Key] | None
Version = int | str | None

_ATTRIBUTE_OR_ITEM = re.compile(r"[.\[]")
_PRINTED = (int, float, bool, type(None))
_AS_PRINTED = re.compile(r"None|True|False|nan|-?(inf|[0-9]+(\.[0-9]+)?(e[-+][0-9]+)?)")
_PUNCTUATION = re.compile(r"[^\w%]|_")


class FunctionKeys:
    """``key``: a function that makes the key from the arguments; a template with their names in
    braces (``"user:{id}"``, ``"cart:{self.id}"``); or None: the function's name, its fingerprint
    and that of the arguments. ``tags``: templates, too.

    ``prefix``: what its default keys begin with, whatever it closes over.
    ``own_tag``: a tag that all results have, if they cannot be found by their keys."""

    def __init__(
        self, function: Callable[..., Any], key: KeyMaker, tags: Sequence[str], version: Version
    ) -> None:
        """ValueError or TypeError for an invalid template, tag or version."""
        if not (key is None or isinstance(key, str) or callable(key)):
            raise TypeError(f"key must be a template, a function or None, not {key!r}")
        if not (version is None or type(version) in (int, str)):
            raise TypeError(f"version must be an integer or a string, not {version!r}")
        named = function if hasattr(function, "__qualname__") else type(function)
        self.name = f"{module_of(named)}.{named.__qualname__}"
        self.prefix = f"{self.name}:{_code_mark(function)}"
        # A wrapper may have other defaults than the function within, and sees how they are spelt.
        self._signature = _signature(function, follow_wrapped=False)
        self._inner_signature = _signature(function, follow_wrapped=True)
        self._function, self._key, self._tags = function, key, checked_tags(tags)
        self._suffix = "" if version is None else f"%v{version}"
        self._for_key = self._fields([key] if isinstance(key, str) else [])
        self._for_tags = self._fields(tags)
        self.template = KeyTemplate(key) if isinstance(key, str) else None
        is_found = key is None or (self.template is not None and self.template.is_distinct)
        self.own_tag = None if is_found else f"\0{self.name}"
        checked_tags(self._with_own(self._tags))

    def _fields(self, templates: Sequence[str]) -> _Fields:
        names = {name for template in templates for name in self._names_in(template)}
        return _Fields(self._function, self._inner_signature, names)

    def _names_in(self, template: str) -> Iterator[str]:
        for _, field, _, _ in Formatter().parse(template):
            name = _ATTRIBUTE_OR_ITEM.split(field or "", maxsplit=1)[0]
            if not name or name.isdigit():
                continue
            if name not in self._inner_signature.parameters:
                raise ValueError(
                    f"{template!r} names {name!r}, which is not an argument of {self.name}"
                )
            yield name

    def key(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Key:
        """The key for these arguments, the same for ``f(1)`` and ``f(x=1)``. TypeError for
        arguments that do not fit, SerializationError if no exact key can be made."""
        if callable(self._key):
            key = self._key(*args, **kwargs)
            return decode_text(encode_key(key)) + self._suffix if self._suffix else key
        bound = self._for_key.bound(args, kwargs) if self.template else self._bound(args, kwargs)
        try:
            if self.template is not None:
                return self.template.filled(bound.args, bound.arguments, self._suffix)
            arguments = fingerprint(list(bound.arguments.values()))
        except (TypeError, ValueError, LookupError, AttributeError) as error:
            raise self.refusal(
                f"cannot derive a key from its arguments ({error})", bound.arguments
            ) from error
        return self.head() + arguments + self._suffix

    def _bound(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> inspect.BoundArguments:
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound

    def head(self) -> str:
        """What the default keys begin with now: what a function closes over can change."""
        try:
            return f"{self.prefix}{fingerprint(self._function, is_called=True)}:"
        except TypeError as error:
            raise self.refusal(f"cannot derive a key from its closure ({error})") from error

    def still_makes(self, key: Key, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
        """Whether these arguments make this key now. A key function is not asked twice."""
        try:
            return callable(self._key) or self.key(args, kwargs) == key
        except SerializationError:
            return False

    def is_current(self, key: Key) -> bool:
        """Whether the function is still the one that this key was made for."""
        try:
            return self._key is not None or str(key).startswith(self.head())
        except SerializationError:
            return False

    def pattern(self, template: KeyTemplate) -> re.Pattern[str]:
        return re.compile(template.pattern() + re.escape(self._suffix))

    def refusal(self, why: str, arguments: Mapping[str, Any] | None = None) -> SerializationError:
        """An error that suggests a key template for a call with these ``arguments``."""
        names = self._inner_signature.parameters
        fields = [_suggested_field(name, (arguments or {}).get(name)) for name in names]
        example = ":".join((self.name.rpartition(".")[2], *fields))
        return SerializationError(
            f"{self.name} cannot be cached: {why}; give cached() a key that includes everything "
            f'the result depends on, such as "{example}"'
        )

    def tags(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Key, ...]:
        """Filled in plainly, as callers of `invalidate_tag` do."""
        if not self._tags:
            return self._with_own(())
        bound = self._for_tags.bound(args, kwargs)
        filled = [str(tag).format(*bound.args, **bound.arguments) for tag in self._tags]
        return self._with_own(filled)

    def _with_own(self, tags: Sequence[Key]) -> tuple[Key, ...]:
        return tuple(tags) if self.own_tag is None else (*tags, self.own_tag)


def _suggested_field(name: str, value: Any) -> str:
    if _has_fingerprint(value):
        return f"{{{name}}}"
    return f"{{{name}.id}}" if "id" in dir(value) else f"{{{name}.<attribute>}}"


def _has_fingerprint(value: Any) -> bool:
    try:
        return bool(fingerprint(value))
    except TypeError:
        return False


def _code_mark(function: Callable[..., Any]) -> str:
    """Tells apart functions of one name, such as lambdas."""
    while isinstance(function, partial):
        function = function.func
    code = getattr(inspect.unwrap(function), "__code__", None)
    return fingerprint(code if isinstance(code, CodeType) else None)[:8]


def _signature(function: Callable[..., Any], *, follow_wrapped: bool) -> inspect.Signature:
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped)
    except ValueError:  # not written in Python
        return inspect.signature(lambda *args, **kwargs: None)


class _Fields:
    """Finds the arguments with these ``names`` in a call. A wrapper of the function may have other
    defaults, and may supply some arguments itself, so what it says about them comes first."""

    def __init__(self, function: Any, inner: inspect.Signature, names: set[str]) -> None:
        self._signature, self._defaults = inner, dict[str, Any]()
        while isinstance(function, FunctionType) and hasattr(function, "__wrapped__"):
            own = _signature(function, follow_wrapped=False)
            listed = own.parameters.values()
            defaults = {one.name: one.default for one in listed if one.default is not one.empty}
            self._defaults = defaults | self._defaults
            is_open = any(one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD) for one in listed)
            if not is_open and names <= own.parameters.keys():
                self._signature = own
                break
            function = function.__wrapped__

    def bound(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> inspect.BoundArguments:
        bound = self._signature.bind(*args, **kwargs)
        for name, default in self._defaults.items():
            bound.arguments.setdefault(name, default)
        bound.apply_defaults()
        return bound


class _Converted(NamedTuple):
    text: str


class KeyTemplate(Formatter):
    """A template of keys, such as ``"price:{shop}:{item}"``: other arguments make another key.

    | argument | in the key |
    | --- | --- |
    | an int, a float, a bool, None | as Python prints it |
    | text | as it is, but ``%3A`` for a colon and so for the template's other punctuation |
    | text that reads like the first row | ``%s`` before it: ``"12"`` is ``%s12`` |
    | with a format (``{id!s}``, ``{day:%Y}``) | that text, with punctuation as above |
    | anything else | ``%h`` and its fingerprint |

    If that is empty or too long for a key, each field is ``%k`` and the fingerprint of the whole.

    ``head``: what all its keys begin with. ``is_distinct``: whether that sets them apart from keys
    that were made in other ways."""

    def __init__(self, template: str) -> None:
        """ValueError if the end of a field could not be seen in a key."""
        self._template = template
        self._texts = [""]  # around the fields
        for text, field, _, _ in self.parse(template):
            self._texts[-1] += text
            self._texts += [] if field is None else [""]
        if not all(map(_PUNCTUATION.search, self._texts[1:-1])):
            raise ValueError(f"{template!r} needs a colon or other punctuation between its fields")
        self.head = self._texts[0]
        self.is_distinct = len(self._texts) == 1 or bool(_PUNCTUATION.search(self.head))
        self._marks = re.escape("".join({":", *_PUNCTUATION.findall("".join(self._texts))}))
        # Lone surrogates would be encoded to the bytes of other characters.
        self._unsafe = re.compile(f"[%{self._marks}\ud800-\udfff]")

    def pattern(self) -> str:
        """A regular expression for all keys that this template makes."""
        return f"[^{self._marks}]*".join(map(re.escape, self._texts))

    def filled(self, args: Sequence[Any], named: Mapping[str, Any], suffix: str) -> str:
        key = self.vformat(self._template, args, named)
        if not 0 < len(encode_text(key + suffix)) <= MAX_KEY_BYTES:  # visitors choose arguments
            key = f"%k{fingerprint(key)}".join(self._texts)
        return key + suffix

    def convert_field(self, value: Any, conversion: str | None) -> Any:
        return _Converted(super().convert_field(value, conversion)) if conversion else value

    def format_field(self, value: Any, format_spec: str) -> str:
        if type(value) is _Converted:
            return self._escaped(format(value.text, format_spec))
        if format_spec or type(value) in _PRINTED:
            return self._escaped(format(value, format_spec))
        if type(value) is not str:
            return f"%h{fingerprint(value)}"
        return ("%s" if _AS_PRINTED.fullmatch(value) else "") + self._escaped(value)

    def _escaped(self, text: str) -> str:
        return self._unsafe.sub(lambda found: _quoted(found[0]), text)


def _quoted(character: str) -> str:
    return "".join(f"%{byte:02X}" for byte in character.encode("utf-8", "surrogatepass"))
