"""Finds the settings of a large package that are in the modules which only its functions import.

Only some calls load such an *on-demand* module, so hashing its variables would make a key depend
on the order of the calls. But its source shows the defaults, which also hold while it is not
loaded. So as for a library's settings, a key gets only what differs from those:

    PRECISION = 8                           # a function of the package may assign another value
    OPTIONS = {"strict": False}             # or change an item
    REGION = os.environ.get("REGION", "")   # the environment variable may be set
"""

from __future__ import annotations

import ast
import os
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.libraries import locations_of, read_or_empty
from tiercluster.memoize.code.origins import MAX_MODULES, file_of, globals_in
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.memoize.inputs import environment
from tiercluster.memoize.reach.packages import PackageSources, sources_of

_ASSIGNED_NAME = lazy_pattern(r"(?m)^(\w+) *(?:\[.*\] *|:[^=\n]+)?[-+|]?=(?!=)")
_ASSIGNMENT = lazy_pattern(r"(?m)^(\w+) *(?::[^=\n]+)?= *(\{[^{}]{1,2000}\}|[^{\[(\n].{0,200}$)")
# Other private variables are mostly counters, and flags that say what has been initialized.
_SETTING_NAME = lazy_pattern(r"(?i)[a-z]\w*|_\w*(option|config|setting|default|param)\w*")
_VARIABLE_READ = lazy_pattern(rb"""(?m)^\w+[^\n(]*=.*?(?:environ|getenv)(?:\.get)?[(\[]["'](\w+)""")


class _Setting(NamedTuple):
    """A global of a loaded on-demand module, with the value that its source gives it."""

    qualified_name: str
    namespace: dict[str, Any]
    name: str
    default: Any


def read_changed(packages: Iterable[str]) -> dict[str, Any]:
    """Return the settings of these packages that the program has changed from their defaults.

    A setting is a global, such as ``RATE = 5``, in a module that is imported only inside functions.
    The environment variables that the packages read on import are included, if they are set.
    """
    changed = {}
    for package in packages:
        sources = sources_of(package)
        for setting in _settings_of(sources, sources.refresh()):
            value = setting.namespace.get(setting.name)
            if _differs(value, setting.default):
                changed[setting.qualified_name] = value

        for name in _variables_read_on_import(package, sources.digest):
            value = os.environ.get(name)
            if value is not None and not is_secret(name, value):
                changed[name] = digest_of(value)  # in full, like the global that it may fill
    return changed


def _differs(value: Any, default: Any) -> bool:
    """Return whether a setting was changed. Adding to a table or loading a value is no change."""
    if type(default) is dict and type(value) is dict:
        return any(_differs(value.get(key), item) for key, item in default.items())
    if type(default) not in PRIMITIVES or (default is None and type(value) not in PRIMITIVES):
        return False
    return type(value) is not type(default) or bool(value != default)


@lru_cache(MAX_MODULES)
def _settings_of(sources: PackageSources, state: str) -> list[_Setting]:
    """List the settings of the loaded on-demand modules, anew if ``state`` shows an import."""
    settings = []
    for module in sorted(sources.on_demand_modules & sys.modules.keys()):
        namespace = globals_in(sys.modules.get(module))
        source = read_or_empty(file_of(namespace) or "").decode(errors="replace")
        for name, default in _defaults_in(source):
            if name in namespace:  # The line may also be an example in a docstring.
                settings.append(_Setting(f"{module}.{name}", namespace, name, default))
    return settings


def _defaults_in(source: str) -> Iterator[tuple[str, Any]]:
    """Yield each setting to which a module assigns a literal, and that it does not assign again."""
    assignment_counts = Counter(_ASSIGNED_NAME().findall(source))
    for name, text in _ASSIGNMENT().findall(source):
        if assignment_counts[name] == 1 and _SETTING_NAME().fullmatch(name):
            with suppress(ValueError, SyntaxError, TypeError):  # It is not a literal.
                yield name, ast.literal_eval(text)


@lru_cache(MAX_MODULES)
def _variables_read_on_import(package: str, source_digest: bytes) -> list[str]:
    """List the environment variables from which on-demand modules compute their globals."""
    names = set[str]()
    for location in locations_of(package):
        for module in sources_of(package).on_demand_modules:
            path = Path(location, *module.split(".")[1:])
            source = read_or_empty(f"{path}.py") or read_or_empty(f"{path}/__init__.py")
            if b"environ" in source or b"getenv" in source:  # much quicker than the pattern
                names.update(map(os.fsdecode, _VARIABLE_READ().findall(source)))
    return sorted(filter(environment.may_be_setting, names))
