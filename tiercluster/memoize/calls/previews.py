"""Formats the arguments of a cached call briefly for listings, without revealing secrets."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import is_dataclass
from enum import Enum
from functools import lru_cache
from pathlib import PurePath
from types import FunctionType
from typing import Any, Final

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.catalog.records import MAX_SYMBOLS
from tiercluster.memoize.catalog.reports import escape_unprintable
from tiercluster.memoize.hashing.columns import SCALARS
from tiercluster.memoize.hashing.secrets import reveals_secret
from tiercluster.memoize.keys.arguments import ClassOf
from tiercluster.memoize.keys.call import Call
from tiercluster.values.classes import attributes, derives_from, module_of
from tiercluster.values.keys import decode_text, encode_key
from tiercluster.values.library_shapes import LIBRARIES

MAX_PREVIEW_CHARS: Final = 120
MAX_VALUE_CHARS: Final = 32
MAX_SCANNED_CHARS: Final = 32 * MAX_VALUE_CHARS  # of a string, when looking for secrets in it
MAX_PREVIEW_ITEMS: Final = 4
MAX_PREVIEW_FIELDS: Final = 12  # of a dict or a dataclass

_REDACTED = "***"
_COLLECTION_TYPES = (list, tuple, dict, set, frozenset, bytes)
_RECORD_CLASSES = ("pydantic.main:BaseModel", "argparse:Namespace", "types:SimpleNamespace")
_FIELD_NAME = lazy_pattern(r"[a-z][a-z_]*\d{0,2}[a-z_]*|[A-Z][A-Z_]*\d{0,2}")
_SECRET_NAME = lazy_pattern(
    r"pass(word|wd|phrase|code|$)|pwd|secret|token$|key$|(api|access|private)_?(key|token)|cookie"
    r"|credential|auth(?!or$)|bearer|session_?id|(^|_)(pw|pin|otp|jwt|creds?|signature|dsn)(_|$)",
    re.I,
)
# In a URL, a connection string or a header.
_SECRET_TEXT = lazy_pattern(
    r"(?<=://).*@|(?<=://)[^/:]*:[^/]{200}.*"  # a long token, whose @ may have been cut off
    r"|^[\w.-]+[:/](?!//)\S+@|(?<=Token )\S+$"
    # Tokens that their issuers mark: OpenAI, Stripe, GitHub, Hugging Face, Slack, AWS, Google, JWT.
    r"|\b(?-i:sk[-_]|gh[pousr]_|github_pat_|hf_|xox\w-|A[KS]IA|AIza|eyJ)[\w-]{12}.*"
    r"|\?[\w.-]+=.*|(password|pwd|secret|token|key)[\"' ]*[=:].*|(?<=Bearer ).*|(?<=Basic )\S+$",
    re.I | re.S,
)


def preview_arguments(call: Call, hidden_types: tuple[type, ...]) -> str:
    """Format a call's arguments briefly, as in ``year=2024, password=***``.

    Values that the key leaves out are not shown, because they may be secret.

    Args:
        call: The call. If it has a custom key, only that key is shown.
        hidden_types: The classes in ``hash_by=``, whose instances are shown only by class name.
    """
    has_custom_key = not call.group_prefix  # empty for a key from ``key=``
    if has_custom_key:
        text = decode_text(encode_key(call.key))
    else:
        # Each argument takes at least one character, so any beyond these would be cut off anyway.
        parts = []
        for argument in call.arguments[:MAX_PREVIEW_CHARS]:
            if type(argument.value) is ClassOf:  # the stand-in for an ignored ``self``
                continue

            # If an argument was not matched to a parameter, its name does not tell what it holds.
            if not argument.is_matched or _is_secret_name(argument.name):
                parts.append(f"{argument.name}={_REDACTED}")
            else:
                parts.append(f"{argument.name}={_format_value(argument.value, hidden_types)}")
        text = ", ".join(parts)
    return _truncate(escape_unprintable(text), MAX_PREVIEW_CHARS)


@lru_cache(MAX_SYMBOLS)
def _is_secret_name(name: str) -> bool:
    return bool(_SECRET_NAME().search(name))


def _format_value(value: Any, hidden_types: tuple[type, ...]) -> str:
    """Format one value briefly, without secrets. Unknown objects are shown only by class name.

    An object's own `repr` is never used: it may be slow, fail, or show a password.
    """
    cls: Any = type(value)
    if _is_hidden(cls, hidden_types):
        return f"<{cls.__name__}>"

    if cls is str:
        return _format_string(value)
    is_short_integer = cls is int and abs(value) < 10**32  # a huge integer is slow to print
    if is_short_integer or value is None or cls in (bool, float, *SCALARS):
        return _truncate(str(value), MAX_VALUE_CHARS)
    if issubclass(cls, PurePath | Enum):
        return _truncate(str(value.name), MAX_VALUE_CHARS)
    if issubclass(cls, FunctionType | type):
        return str(value.__name__)

    fields = _fields_of(value)
    if fields:
        return _format_fields(cls, fields, hidden_types)
    if cls in _COLLECTION_TYPES:
        return _format_collection(value, hidden_types)
    if _is_array_or_table(value):
        return _format_array(value, hidden_types)
    return f"<{cls.__name__}>"


def _is_hidden(cls: type, hidden_types: tuple[type, ...]) -> bool:
    return issubclass(cls, hidden_types) or hasattr(cls, "__cache_key__")


def _format_string(value: str) -> str:
    text = _SECRET_TEXT().sub("", value[:MAX_SCANNED_CHARS])
    if reveals_secret(text):
        return _REDACTED
    return repr(_truncate(text, MAX_VALUE_CHARS))


def _format_collection(value: Any, hidden_types: tuple[type, ...]) -> str:
    """Show the items of a short list or tuple, and only the length of any other collection.

    An item has no name that would reveal a secret, as in ``("alice", password)``. So strings
    are shown only by class name.
    """
    cls = type(value)
    is_short_sequence = cls in (list, tuple) and len(value) <= MAX_PREVIEW_ITEMS
    if not is_short_sequence or _announces_secret(value):
        return f"<{cls.__name__} of {len(value):,}>"

    hidden_in_items = (*hidden_types, str, list, tuple)
    items = ", ".join(_format_value(item, hidden_in_items) for item in value)
    return f"[{items}]" if cls is list else f"({items})"


def _fields_of(value: Any) -> dict[str, Any]:
    """Return the public fields of a small dict, named tuple or dataclass. Otherwise return {}."""
    cls = type(value)
    fields = {}
    if cls is dict and len(value) <= MAX_PREVIEW_FIELDS:
        fields = value
    elif issubclass(cls, tuple) and type(vars(cls).get("_fields")) is tuple:  # a named tuple
        field_names = vars(cls)["_fields"]
        fields = dict(zip(field_names, value, strict=False))
    elif is_dataclass(cls) or any(derives_from(cls, name) for name in _RECORD_CLASSES):
        fields = {name: item for name, item in attributes(value).items() if name[:1] != "_"}

    if len(fields) > MAX_PREVIEW_FIELDS:
        return {}

    # A key that is not a plain name may be private data, such as an e-mail address or a token.
    has_plain_names = all(type(name) is str and _FIELD_NAME().fullmatch(name) for name in fields)
    return fields if has_plain_names else {}


def _format_fields(
    cls: type, fields: dict[str, Any], hidden_types: tuple[type, ...], *, may_nest: bool = True
) -> str:
    """Format the numeric fields of a dict or an object, as in ``{depth: 3, rate: 0.1, ...}``.

    Text is never shown, since it may be secret. With ``may_nest``, one more level is shown.
    """
    is_dict = cls is dict
    separator = ": " if is_dict else "="

    shown = []
    for name, item in fields.items():
        if _is_secret_name(name):
            continue
        text = _format_field_value(item, hidden_types, may_nest=may_nest)
        if text is not None:
            shown.append(f"{name}{separator}{text}")

    if not shown:
        return f"<dict of {len(fields)}>" if is_dict else f"<{cls.__name__}>"

    if len(shown) < len(fields):
        shown.append("...")
    contents = ", ".join(shown)
    return "{" + contents + "}" if is_dict else f"{cls.__name__}({contents})"


def _format_field_value(item: Any, hidden_types: tuple[type, ...], *, may_nest: bool) -> str | None:
    """Format a number, or the fields of a nested object. Return None for what may not be shown."""
    cls = type(item)
    is_numpy_number = derives_from(cls, "numpy:number")
    if item is None or cls in (bool, int, float) or is_numpy_number:
        # Round a float, so that all the numbers of a record fit into a preview.
        if isinstance(item, float) and not isinstance(item, hidden_types):
            return str(float(f"{item:.6g}"))
        return _format_value(item, hidden_types)

    if may_nest and _fields_of(item) and not _is_hidden(cls, hidden_types):
        return _format_fields(cls, _fields_of(item), hidden_types, may_nest=False)
    return None


def _announces_secret(items: Sequence[Any]) -> bool:
    """Return whether an item names a secret that follows it, as in ``["--password", text]``."""
    texts = (item[:MAX_VALUE_CHARS] for item in items[:-1] if type(item) is str)
    return any(_SECRET_NAME().search(text) for text in texts)


def _is_array_or_table(value: Any) -> bool:
    package = module_of(type(value)).partition(".")[0]
    return package in LIBRARIES and isinstance(getattr(value, "shape", None), tuple)


def _format_array(value: Any, hidden_types: tuple[type, ...]) -> str:
    """Show the shape of an array or a table, as in ``<ndarray 3x4>``, or the value of a scalar."""
    cls = type(value)
    is_scalar = not value.shape and hasattr(value, "item")
    if is_scalar:
        # Hiding the class ends the recursion if `item` returns the same type again.
        return _format_value(value.item(), (*hidden_types, cls))
    shape = "x".join(str(length) for length in value.shape)
    return f"<{cls.__name__} {shape}>"


def _truncate(text: str, max_chars: int) -> str:
    return text if len(text) <= max_chars else text[: max_chars - 3] + "..."
