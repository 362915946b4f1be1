"""Keeps secrets out of the names of missing files, which are stored for all readers to see.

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
from .named_files import CallStrings, expand_home
from .value_strings import MAX_SEARCHED, text_of

MIN_SECRET_CHARS: Final = 8  # a shorter secret may be a part of a name by chance

# Only the suffix tells "sales.csv" from "john.doe".
_COMMON_FILE_NAME = lazy_pattern(
    r"[\w./@-]*\.([ct]sv|parquet|arrow|feather|jsonl?|h5|nc|xlsx|db|duckdb|zip|gz|png|jpe?g|tif|wav"
    r"|pdf|ya?ml|toml|ini|cfg|conf|env|xml|txt|md|pkl|pickle|joblib|np[yz]|pt|safetensors|onnx)"
)
_URL_OR_DOCUMENT = lazy_pattern(r'\w\w:/|["\n]')  # As a path, a URL has only one slash.


class SecretFilter:
    """Recognizes the credentials in one call's arguments and strings, and in the environment."""

    def __init__(self, strings: CallStrings) -> None:
        self._strings = strings

    def may_reveal_secret(self, path: str) -> bool:
        """Return whether the path of a missing file may contain a credential or a private text.

        That happens when code accepts either a key or the path of a key file, and tries the path.
        """
        missing_part = _missing_part_of(path)  # what follows the last existing directory
        is_plain_file_name = has_common_suffix(missing_part) and "/" not in missing_part
        if is_plain_file_name and self._strings.is_named_in_code(missing_part):
            return False  # It is a name such as "config.yaml" that is written in the code.

        looks_like_credential = path.startswith(self._credential_lookalikes)
        if looks_like_credential or _URL_OR_DOCUMENT().search(missing_part):
            return True

        return any(_contains_secret(missing_part, secret) for secret in self._known_secrets)

    @cached_property
    def _credential_lookalikes(self) -> tuple[str, ...]:
        """The call's strings that look like credentials, normalized as if they were paths."""
        return tuple(
            os_path.normpath(text)
            for text in self._strings.all_strings
            if environment.may_be_credential(text) and not is_clearly_path(text)
        )

    @cached_property
    def _known_secrets(self) -> set[str]:
        """The values of the arguments and environment variables with names such as ``api_key``."""
        named_values = [*self._strings.arguments.items(), *os.environ.items()]
        for argument in self._strings.arguments.values():
            if type(argument) is dict:  # such as a dict of settings
                named_values += islice(argument.items(), MAX_SEARCHED)

        secrets = set()
        for name, value in named_values:
            text = text_of(value)
            if is_secret(text_of(name), text) and not is_clearly_path(text):
                # This is the form in which the secret would appear as a part of a path.
                secrets.add(os_path.normpath(text).lstrip("/"))
        return secrets


def _contains_secret(text: str, secret: str) -> bool:
    # A short secret may be part of a name by chance, so it has to match in full.
    if len(secret) < MIN_SECRET_CHARS:
        return secret == text
    return secret in text


def is_clearly_path(text: str) -> bool:
    """Return whether a string has a common file suffix or an existing parent, unlike a secret."""
    path = expand_home(text)
    parent = os_path.dirname(path).rstrip("/")
    return has_common_suffix(path) or os_path.isdir(parent)


def has_common_suffix(text: str) -> bool:
    """Return whether a string is a plain path with a well-known suffix, such as ``.csv``."""
    return bool(_COMMON_FILE_NAME().fullmatch(text))


def _missing_part_of(path: str) -> str:
    """Return the part of a path that follows its last existing directory."""
    directory = os_path.dirname(path)
    while directory != os_path.dirname(directory) and not os_path.isdir(directory):
        directory = os_path.dirname(directory)
    return path.removeprefix(directory).lstrip("/")
