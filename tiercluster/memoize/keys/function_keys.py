"""The cache key and the tags for each call of a cached function.

The ``key`` option of the decorator selects one of three kinds of key:

    None         the arguments, and the code, variables and files that it reads (`default_keys`)
    a template   "user:{id}" or "cart:{self.id}", formatted with the arguments (`KeyTemplate`)
    a function   whatever it returns for the arguments

With the first, two calls share a key only if the function cannot tell them apart. With the others,
the user decides what the result depends on. See docs/design/keys.md.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from string import Formatter
from types import FunctionType
from typing import Any, NamedTuple

from tiercluster.errors import SerializationError
from tiercluster.memoize.bugs import call_user_code
from tiercluster.memoize.caveats import Caveats
from tiercluster.memoize.code.bytecode import analyze, digest_of
from tiercluster.memoize.code.origins import VARIADIC, innermost, signature_of
from tiercluster.memoize.code.projects import Home
from tiercluster.memoize.inputs.traces import DEFAULT_CHECKER, InputChecker
from tiercluster.memoize.reach.reach import Tracking, fingerprint
from tiercluster.operations.globs import escaped
from tiercluster.operations.selectors import KeyPattern
from tiercluster.platforms.paths import os_path
from tiercluster.values.classes import module_of
from tiercluster.values.keys import Key, decode_text, encode_key, encode_text, own_tag_of
from tiercluster.values.limits import MAX_KEY_BYTES
from tiercluster.values.serialization import checked_tags

from .advisories import Advisories
from .default_keys import VERSION_LABEL, Call, DefaultKeys, NoKey

KeyMaker = str | Callable[..., Key] | None
Version = int | str | None

_ATTRIBUTE_OR_ITEM = re.compile(r"[.\[]")
_DEFAULTS = Tracking()
_PRINTED = (int, float, bool, type(None))
_AS_PRINTED = re.compile(r"None|True|False|nan|-?(inf|[0-9]+(\.[0-9]+)?(e[-+][0-9]+)?)")
_NUMPY_SCALAR = re.compile(r"u?int\d+|u?longlong|float(16|32|64)|bool_?|str_")
_PUNCTUATION = re.compile(r"[^\w%]|_")


class FunctionKeys:
    """Derives the keys and tags for the calls of one function.

    Attributes:
        name: The function's module and qualified name.
        prefix: The start of all its default keys, in all versions. `clear` deletes by it.
        caveats: Collects and shows the warnings about caching this function.
        scheme: Derives the keys.
        advisories: Reports changes of the libraries and secrets that the function uses.
        template: The key template, if ``key`` is one.
        pattern: Matches the keys that the template can produce, if that tells them from others.
        own_tag: A tag added to every result if `clear` could not recognize the results by their
            keys; otherwise None.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        key: KeyMaker,
        tags: Sequence[str],
        version: Version,
        tracking: Tracking = _DEFAULTS,
        home: Home | None = None,
        serializer: str = "",
        has_ttl: bool = False,
        watch: bool = True,
        caveats: Caveats | None = None,
    ) -> None:
        """Check the decorator's options, and choose the kind of key.

        Args:
            function: The user's function.
            key: The option of `Client.cached`.
            tags: The templates of the tags.
            version: The option of `Client.cached`.
            tracking: The result of `tracking_of`.
            home: The location of the function's script, from `home_of`.
            serializer: The serializer's name, if the function has its own.
            has_ttl: Whether the decorator sets a TTL.
            watch: The option of `Client.cached`.
            caveats: The collector of the function's warnings, if it already has one.

        Raises:
            TypeError: An option has the wrong type.
            ValueError: A template or tag is invalid, or options conflict.
        """
        if not (key is None or isinstance(key, str) or callable(key)):
            raise TypeError(f"key must be a template, a function or None, not {key!r}")
        if not (version is None or type(version) in (int, str)):
            raise TypeError(f"version must be an integer or a string, not {version!r}")
        if type(watch) is not bool:
            raise TypeError(
                f"watch must be True or False, not {watch!r}; name files in depends_on="
            )
        if key is not None and any(tracking):
            raise ValueError(
                "key= replaces the default key, so it cannot be combined with ignore=, hash_by=, "
                "depends_on= or untracked="
            )
        named = function if hasattr(function, "__qualname__") else innermost(function)
        named = named if hasattr(named, "__qualname__") else type(named)
        self.name = f"{module_of(named)}.{named.__qualname__}"
        script, checkout, _ = home or Home()
        self.prefix = _prefix(self.name, function, script)
        options = {VERSION_LABEL: digest_of(version), "option serializer": digest_of(serializer)}
        # A result from before these were added would never expire, or be out of the tags' reach.
        options["option ttl"] = digest_of(has_ttl)
        options["option tags"] = digest_of(sorted(map(str, call_user_code(checked_tags, tags))))
        code = getattr(innermost(function), "__code__", None)  # equal after each compilation
        self.caveats = caveats or Caveats(self.name, (self.name, code, code and code.co_filename))
        self._inner_signature = signature_of(function, follow_wrapped=True)
        self._function = function
        self._tags = checked_tags(tags)
        self._suffix = "" if version is None else f"%v{version}"
        self._for_tags = self._arguments_for(tags)
        self.scheme: Scheme
        self.template = None
        if key is None:
            self.scheme = DefaultKeys(
                function, self.name, self.prefix, tracking, options, self.caveats, checkout, watch
            )
        else:
            arguments = self._arguments_for([key] if isinstance(key, str) else [])
            self.scheme = CustomKeys(self.name, key, arguments, self._suffix)
            self.template = self.scheme.template
        self.advisories = Advisories(self.name, self.scheme.input_checker)
        self.pattern = self.template.pattern(self._suffix) if self.template else None
        self.own_tag = None if key is None or self.pattern else own_tag_of(self.name)
        checked_tags(self._with_own_tag(self._tags))

    def prefix_at(self, home: Home) -> str:
        """Return the `prefix` that the function has if its script has this home."""
        return _prefix(self.name, self._function, home.name)

    def _arguments_for(self, templates: Sequence[str]) -> _TemplateArguments:
        """Check the fields of these templates, and return the binder that supplies their values."""
        names = {name for template in templates for name in self._names_in(template)}
        return _TemplateArguments(self._function, self._inner_signature, names)

    def _names_in(self, template: str) -> Iterator[str]:
        """Yield the parameters that a template's fields refer to by name.

        Raises:
            ValueError: The function has no such parameter. So a typo fails at decoration.
        """
        for _, field, _, _ in call_user_code(lambda: list(Formatter().parse(template))):
            name = _ATTRIBUTE_OR_ITEM.split(field or "", maxsplit=1)[0]
            if not name or name.isdigit():
                continue
            if name not in self._inner_signature.parameters:
                raise ValueError(
                    f"{template!r} names {name!r}, which is not an argument of {self.name}"
                )
            yield name

    def key(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Key:
        """Return the key for these arguments, the same for ``f(1)`` and ``f(x=1)``."""
        call = self.scheme.call(args, kwargs)
        return call.key or self.scheme.complete(call).key

    def tags(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Key, ...]:
        """Return the tags of a call's result.

        Unlike keys, tag templates are formatted without escaping, so that they equal the strings
        that users pass to `invalidate_tag`.
        """
        if not self._tags:
            return self._with_own_tag(())
        bound = self._for_tags.bound(args, kwargs)
        filled = [
            call_user_code(str(tag).format, *bound.args, **bound.arguments) for tag in self._tags
        ]
        return self._with_own_tag(filled)

    def _with_own_tag(self, tags: Sequence[Key]) -> tuple[Key, ...]:
        """Add the tag by which `clear` invalidates this function's results, if one is needed."""
        return tuple(tags) if self.own_tag is None else (*tags, self.own_tag)


class CustomKeys:
    """Derives the keys that ``key=`` prescribes, with the interface of `DefaultKeys`.

    Such a key does not cover the function's code, files or imports, and has only one result. So the
    methods that deal with those do nothing here.
    """

    has_variants = False
    has_outdated = False
    input_checker = DEFAULT_CHECKER

    def __init__(
        self, name: str, key: str | Callable[..., Key], arguments: _TemplateArguments, suffix: str
    ) -> None:
        self._name = name
        self._key = key
        self._arguments = arguments
        self._suffix = suffix
        self.template = KeyTemplate(key) if isinstance(key, str) else None

    def call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Call:
        return Call(args, kwargs, self._key_for(args, kwargs))

    def _key_for(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Key:
        if callable(self._key):
            key = call_user_code(self._key, *args, **kwargs)
            return decode_text(encode_key(key)) + self._suffix if self._suffix else key
        assert self.template is not None
        bound = self._arguments.bound(args, kwargs)
        try:
            return self.template.filled(bound.args, bound.arguments, self._suffix)
        except (TypeError, ValueError, LookupError, AttributeError) as error:
            brief = f"its arguments do not fit the key {self._key!r}"
            raise NoKey(self._name, brief, f" ({error})") from error

    def is_unchanged(self, call: Call) -> bool:
        """Return whether the arguments still give the call's key.

        Always True for a key function, which is called only once for each call.
        """
        try:
            return callable(self._key) or self._key_for(call.args, call.kwargs) == call.key
        except SerializationError:
            return False

    def input_checker_for(self, call: Call) -> InputChecker:
        return self.input_checker

    def complete(self, call: Call) -> Call:
        return call

    def group(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        return ""

    def version(self) -> str:
        return ""

    def symbols(self, call: Call) -> dict[str, bytes]:
        return {}

    def in_variant(self, call: Call, variant: int) -> Call:
        return call

    def without_items(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Call:
        return Call(args, kwargs)

    def complete_items(
        self, shared: Call, name: str, items: Iterable[tuple[Call, Any]], mode: object
    ) -> None:
        for call, _ in items:
            call.key = self._key_for(call.args, call.kwargs)


Scheme = DefaultKeys | CustomKeys


def _prefix(name: str, function: Callable[..., Any], home: str) -> str:
    """Return the start of a function's default keys.

    It is the function's name, plus a hash for lambdas and functions of scripts, whose names are not
    unique.
    """
    code = getattr(innermost(function), "__code__", None)
    body = analyze(code).digest if code and name.endswith("<lambda>") else None
    if home or body:
        place = re.sub(r"[^\w.-]", "_", os_path.basename(home))
        name += f"@{place}{'-' if place else ''}{digest_of([home, body]).hex()[:12]}"
    return re.sub(r"[{}:]", "_", name) + ":"


class _TemplateArguments:
    """Binds the arguments of a call to the parameter ``names`` that templates refer to.

    The function may be wrapped by other decorators, whose wrappers can have other defaults or
    supply some arguments themselves. So the outermost wrapper that lists all of the names, and has
    no ``*args`` or ``**kwargs``, provides the signature; failing that, the ``inner`` function does.
    The defaults of outer wrappers take precedence.
    """

    def __init__(self, function: Any, inner: inspect.Signature, names: set[str]) -> None:
        self._signature = inner
        self._defaults = dict[str, Any]()
        while isinstance(function, FunctionType) and hasattr(function, "__wrapped__"):
            own = signature_of(function, follow_wrapped=False)
            listed = own.parameters.values()
            for parameter in listed:
                if parameter.default is not parameter.empty:
                    self._defaults.setdefault(parameter.name, parameter.default)
            is_open = any(parameter.kind in VARIADIC for parameter in listed)
            if not is_open and names <= own.parameters.keys():
                self._signature = own
                break
            function = function.__wrapped__

    def bound(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> inspect.BoundArguments:
        """Return the call's arguments by name, with defaults; TypeError if they do not fit."""
        bound = call_user_code(self._signature.bind, *args, **kwargs)
        for name, default in self._defaults.items():
            bound.arguments.setdefault(name, default)
        bound.apply_defaults()
        return bound


class _Converted(NamedTuple):
    """The text of a field after ``!s``, ``!r`` or ``!a``.

    The wrapper lets `format_field` tell it from an argument that is a string.
    """

    text: str


class KeyTemplate(Formatter):
    """A key template such as ``"price:{shop}:{item}"``, formatted so that keys cannot collide.

    With plain `str.format`, the arguments ``("a:b", "c")`` and ``("a", "b:c")`` would share a key,
    and so would ``12`` and ``"12"``. Fields are therefore written like this:

    | argument | in the key |
    | --- | --- |
    | an int, a float, a bool, None | as Python prints it |
    | text | as it is, but ``%3A`` for a colon and so for the template's other punctuation |
    | such a scalar of numpy | like the Python value |
    | text that reads like the first row | ``%s`` before it: ``"12"`` is ``%s12`` |
    | with a format (``{id!s}``, ``{day:%Y}``) | that text, with punctuation as above |
    | anything else | ``%h`` and its fingerprint |

    If the key would be empty or too long, each field becomes ``%k`` and the fingerprint of that
    key.

    Attributes:
        head: The literal text before the first field.
        is_distinct: The template has no fields, or has punctuation in its head, so `clear` can
            recognize its keys without matching unrelated ones.
    """

    def __init__(self, template: str) -> None:
        """Parse a template.

        Raises:
            ValueError: Two fields have no punctuation between them, so a key would not show where
                the first one ends.
        """
        self._template = template
        self._texts = [""]  # the literal texts before, between and after the fields
        for text, field, _, _ in self.parse(template):
            self._texts[-1] += text
            self._texts += [] if field is None else [""]
        if not all(map(_PUNCTUATION.search, self._texts[1:-1])):
            raise ValueError(f"{template!r} needs a colon or other punctuation between its fields")
        self.head = self._texts[0]
        self.is_distinct = len(self._texts) == 1 or bool(_PUNCTUATION.search(self.head))
        self._separators = "".join(sorted({":", *_PUNCTUATION.findall("".join(self._texts))}))
        # Lone surrogates would be encoded to the bytes of other characters.
        self._unsafe = re.compile(f"[%{re.escape(self._separators)}\ud800-\udfff]")

    def pattern(self, suffix: str) -> KeyPattern | None:
        """Return a pattern for this template's keys; None if `clear` cannot go by one."""
        glob = "*".join(map(escaped, ["", *self._texts[1:]])) + escaped(suffix)
        pattern = KeyPattern(*map(encode_text, (self.head, glob, self._separators)))
        return pattern if self.is_distinct and pattern.is_valid else None

    def filled(self, args: Sequence[Any], named: Mapping[str, Any], suffix: str) -> str:
        """Return the key for these arguments.

        A key of invalid length is hashed instead of refused, because the arguments may be untrusted
        input.
        """
        key = self.vformat(self._template, args, named)
        if not 0 < len(encode_text(key + suffix)) <= MAX_KEY_BYTES:
            key = f"%k{fingerprint(key)}".join(self._texts)
        return key + suffix

    def convert_field(self, value: Any, conversion: str | None) -> Any:
        """Apply ``!s``, ``!r`` or ``!a``, and mark the result as converted for `format_field`."""
        return _Converted(super().convert_field(value, conversion)) if conversion else value

    def format_field(self, value: Any, format_spec: str) -> str:
        """Return the text of one field, as in the table in the class's docstring."""
        if type(value) is _Converted:
            return self._escaped(format(value.text, format_spec))
        if module_of(type(value)) == "numpy" and _NUMPY_SCALAR.fullmatch(type(value).__name__):
            value = "".join(value) if isinstance(value, str) else value.item()
        if format_spec or type(value) in _PRINTED:
            return self._escaped(format(value, format_spec))
        if type(value) is not str:
            return f"%h{fingerprint(value)}"
        return ("%s" if _AS_PRINTED.fullmatch(value) else "") + self._escaped(value)

    def _escaped(self, text: str) -> str:
        """Percent-encode the characters that could be mistaken for the template's own text."""
        return self._unsafe.sub(lambda found: _quoted(found[0]), text)


def _quoted(character: str) -> str:
    """Percent-encode one character, even one that `urllib.parse.quote` would leave alone."""
    return "".join(f"%{byte:02X}" for byte in character.encode("utf-8", "surrogatepass"))
