"""Fills in the templates of cache keys and tags, such as "user:{id}", with a call's arguments."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Mapping, Sequence
from string import Formatter
from types import FunctionType
from typing import Any, NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.bugs import call_user_code
from tiercluster.memoize.code.origins import VARIADIC, signature_of
from tiercluster.memoize.reach.reach import fingerprint
from tiercluster.operations.globs import escape_glob
from tiercluster.operations.selectors import KeyPattern
from tiercluster.values.classes import module_of
from tiercluster.values.keys import encode_text
from tiercluster.values.limits import MAX_KEY_BYTES

_ATTRIBUTE_OR_ITEM = lazy_pattern(r"[.\[]")
_LITERAL_TYPES = (int, float, bool, type(None))
# How Python prints the values of those types.
_LITERAL = lazy_pattern(r"None|True|False|nan|-?(inf|[0-9]+(\.[0-9]+)?(e[-+][0-9]+)?)")
_NUMPY_SCALAR = lazy_pattern(r"u?int\d+|u?longlong|float(16|32|64)|bool_?|str_")
_PUNCTUATION = lazy_pattern(r"[^\w%]|_")


class TemplateBinder:
    """Binds the arguments of a call to the parameters that some templates refer to.

    Args:
        function: The cached function, including any decorators around it.
        function_name: Its name, for error messages.
        templates: Templates such as "user:{id}".

    Raises:
        ValueError: A template names something that is not a parameter. So a typo fails when the
            function is decorated, and not at its first call.
    """

    def __init__(self, function: Any, function_name: str, templates: Iterable[str]) -> None:
        """Check that the templates name only parameters, and choose the signature to bind to."""
        self._signature = signature_of(function, follow_wrapped=True)
        self._wrapper_defaults: dict[str, Any] = {}

        names = set()
        for template in templates:
            for name in _parameters_named_in(template):
                if name not in self._signature.parameters:
                    raise ValueError(
                        f"the template {template!r} refers to {name!r}, which is not an argument "
                        f"of {function_name}"
                    )
                names.add(name)

        # A decorator's wrapper may have other defaults than the function, or supply some arguments
        # itself. So take the outermost wrapper that has all these names as explicit parameters, and
        # collect the defaults on the way there. Those of an outer wrapper win.
        while isinstance(function, FunctionType) and hasattr(function, "__wrapped__"):
            signature = signature_of(function, follow_wrapped=False)
            for parameter in signature.parameters.values():
                if parameter.default is not parameter.empty:
                    self._wrapper_defaults.setdefault(parameter.name, parameter.default)

            is_variadic = any(each.kind in VARIADIC for each in signature.parameters.values())
            if names <= signature.parameters.keys() and not is_variadic:
                self._signature = signature
                break
            function = function.__wrapped__

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> inspect.BoundArguments:
        """Return the call's arguments by name, with defaults; TypeError if they do not fit."""
        bound = call_user_code(self._signature.bind, *args, **kwargs)
        for name, default in self._wrapper_defaults.items():
            bound.arguments.setdefault(name, default)
        bound.apply_defaults()
        return bound


def _parameters_named_in(template: str) -> list[str]:
    """Return the names in a template's fields: ``["user"]`` for "cart:{user.id}:{0}"."""
    # A malformed template is the user's error, and must not be reported as our own bug.
    pieces = call_user_code(lambda: list(Formatter().parse(template)))

    names = []
    for _text, field, _format_spec, _conversion in pieces:
        if field:
            name = _ATTRIBUTE_OR_ITEM().split(field, maxsplit=1)[0]
            if name and not name.isdigit():
                names.append(name)
    return names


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
        is_recognizable: The template has no fields, or has punctuation in its head, so `clear` can
            recognize its keys without matching unrelated ones.
    """

    def __init__(self, template: str) -> None:
        """Parse a template.

        Raises:
            ValueError: Two fields have no punctuation between them, so a key would not show where
                the first one ends.
        """
        self._template = template
        self._literals = _split_at_fields(template)  # "user:{id}:v2" gives "user:" and ":v2"
        between_fields = self._literals[1:-1]
        if not all(_PUNCTUATION().search(text) for text in between_fields):
            raise ValueError(
                f"the template {self._template!r} needs a colon or other punctuation between its "
                "fields"
            )

        self.head = self._literals[0]
        has_fields = len(self._literals) > 1
        self.is_recognizable = not has_fields or bool(_PUNCTUATION().search(self.head))

        punctuation = {":", *_PUNCTUATION().findall("".join(self._literals))}
        self._separators = "".join(sorted(punctuation))

        # Escape the percent sign, the separators and lone surrogates. A lone surrogate would
        # otherwise be encoded to the bytes of another character.
        self._unsafe_character = re.compile(f"[%{re.escape(self._separators)}\ud800-\udfff]")

    def pattern(self, suffix: str) -> KeyPattern | None:
        """Return a pattern that matches this template's keys; None if it would match others too."""
        # The glob covers what follows the head, with a star for each field.
        glob = "".join(f"*{escape_glob(text)}" for text in self._literals[1:]) + escape_glob(suffix)
        pattern = KeyPattern(
            encode_text(self.head), encode_text(glob), encode_text(self._separators)
        )
        return pattern if self.is_recognizable and pattern.is_valid else None

    def fill(self, args: Sequence[Any], named: Mapping[str, Any], suffix: str) -> str:
        """Return the key for these arguments.

        A key of invalid length is hashed instead of refused, because the arguments may be untrusted
        input.
        """
        key = self.vformat(self._template, args, named)
        key_bytes = len(encode_text(key + suffix))
        if not 0 < key_bytes <= MAX_KEY_BYTES:
            # Keep the template's literal text, and put the hash in place of each field.
            hashed_field = f"%k{fingerprint(key)}"
            key = hashed_field.join(self._literals)
        return key + suffix

    def convert_field(self, value: Any, conversion: str | None) -> Any:
        """Apply ``!s``, ``!r`` or ``!a``, and mark the result as converted for `format_field`."""
        return _Converted(super().convert_field(value, conversion)) if conversion else value

    def format_field(self, value: Any, format_spec: str) -> str:
        """Return the text for one argument in a key, such that no two values look alike."""
        if type(value) is _Converted:  # the field has ``!s``, ``!r`` or ``!a``
            return self._escape(format(value.text, format_spec))

        value = _from_numpy_scalar(value)
        if format_spec or type(value) in _LITERAL_TYPES:
            return self._escape(format(value, format_spec))
        if type(value) is not str:  # its text may be ambiguous, so use a hash ("%h")
            return f"%h{fingerprint(value)}"

        if _LITERAL().fullmatch(value):  # the string "12" must differ from the number 12
            return "%s" + self._escape(value)
        return self._escape(value)

    def _escape(self, text: str) -> str:
        """Percent-encode the characters that could be mistaken for the template's own text."""
        return self._unsafe_character.sub(lambda match: _percent_encode(match[0]), text)


def _split_at_fields(template: str) -> list[str]:
    """Return the literal texts around a template's fields: ``["a:", "/", ""]`` for "a:{x}/{y}"."""
    literals = [""]
    for text, field, _format_spec, _conversion in Formatter().parse(template):
        literals[-1] += text
        if field is not None:
            literals.append("")
    return literals


def _from_numpy_scalar(value: Any) -> Any:
    """Convert a numpy number, bool or string to the Python value. Return anything else as it is."""
    cls = type(value)
    if module_of(cls) != "numpy" or not _NUMPY_SCALAR().fullmatch(cls.__name__):
        return value
    if isinstance(value, str):
        return "".join(value)  # ``item()`` would drop trailing NUL characters
    return value.item()


def _percent_encode(character: str) -> str:
    """Percent-encode one character, even one that `urllib.parse.quote` would leave alone."""
    return "".join(f"%{byte:02X}" for byte in character.encode("utf-8", "surrogatepass"))
