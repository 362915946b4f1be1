"""Decides whether the name of a missing file may be stored, where all readers of the cache see it.

A string that names an existing file is a path. Any other may be a password or a private text, which
code has merely tried as a path.
"""

from __future__ import annotations

import os
from functools import cached_property
from itertools import islice
from typing import Final

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.platforms.paths import os_path

from . import environment
from .named_files import CallStrings, expanded
from .value_strings import MAX_SEARCHED, text_of

MIN_SECRET_CHARS: Final = 8  # a shorter secret may be a part of a name by chance

# Only the suffix tells "sales.csv" from "john.doe".
_USUAL_NAME = lazy_pattern(
    r"[\w./@-]*\.([ct]sv|parquet|arrow|feather|jsonl?|h5|nc|xlsx|db|duckdb|zip|gz|png|jpe?g|tif|wav"
    r"|pdf|ya?ml|toml|ini|cfg|conf|env|xml|txt|md|pkl|pickle|joblib|np[yz]|pt|safetensors|onnx)"
)
_URL_OR_DOCUMENT = lazy_pattern(r'\w\w:/|["\n]')  # as a path, a URL has lost its second slash


class Secrets:
    """The credentials among one call's strings and in the environment."""

    def __init__(self, names: CallStrings) -> None:
        self._names = names

    def are_in(self, name: str) -> bool:
        """Whether this name holds a credential, as when code accepts a key or the path of one."""
        rest = _missing_part(name)
        if has_usual_name(rest) and "/" not in rest and self._names.is_in_code(rest):
            return False
        if name.startswith(self._logins) or _URL_OR_DOCUMENT().search(rest):
            return True
        return any(
            secret in rest if len(secret) >= MIN_SECRET_CHARS else secret == rest
            for secret in self._secrets
        )

    @cached_property
    def _logins(self) -> tuple[str, ...]:
        """The call's strings that have the form of a credential."""
        found = filter(environment.may_be_credential, self._names.texts)
        return tuple(os_path.normpath(text) for text in found if not is_clearly_path(text))

    @cached_property
    def _secrets(self) -> set[str]:
        named = [*self._names.arguments.items(), *os.environ.items()]
        for value in self._names.arguments.values():
            named += islice(value.items(), MAX_SEARCHED) if type(value) is dict else ()
        texts = ((text_of(name), text_of(value)) for name, value in named)
        found = [text for name, text in texts if is_secret(name, text)]
        return {os_path.normpath(text).lstrip("/") for text in found if not is_clearly_path(text)}


def is_clearly_path(text: str) -> bool:
    """Return whether a text has a usual file name or an existing directory, unlike a secret."""
    path = expanded(text)
    return has_usual_name(path) or os_path.isdir(os_path.dirname(path).rstrip("/"))


def has_usual_name(text: str) -> bool:
    return bool(_USUAL_NAME().fullmatch(text))


def _missing_part(path: str) -> str:
    """Return the part of a path that follows its last existing directory."""
    directory = os_path.dirname(path)
    while directory != os_path.dirname(directory) and not os_path.isdir(directory):
        directory = os_path.dirname(directory)
    return path.removeprefix(directory).lstrip("/")
