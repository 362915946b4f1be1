"""A Griffe extension that links the public names in docstrings to the API reference.

Docstrings write a reference as `Client.get` and a literal as ``default``, so that they also read
well in an editor. A reference that leads nowhere fails the strict build.

It also shows the value of a default argument in place of the name of a private constant.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import griffe

REFERENCE = re.compile(r"(?<!`)`([\w.]+)`(?!`)")


class Links(griffe.Extension):
    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        public = {
            str(name): f"{module.path}.{name}"
            for module in (pkg, pkg["errors"], pkg["testing"])
            for name in module.exports
        }
        for one in _objects(pkg):
            if one.docstring is not None:
                _link(one, public)
            if one.is_function:
                _show_defaults(one)


def _objects(parent: griffe.Object) -> Iterator[griffe.Object]:
    yield parent
    for member in [*parent.members.values()]:
        if not member.is_alias:
            yield from _objects(member)


def _link(one: griffe.Object, public: dict[str, str]) -> None:
    def link(found: re.Match[str]) -> str:
        first, dot, rest = found[1].partition(".")
        return f"[{found[0]}][{_path(first, one, public)}{dot}{rest}]"

    one.docstring.value = REFERENCE.sub(link, one.docstring.value)
    for error in re.findall(r"^ +(\w+):", one.docstring.value.partition("Raises:")[2], re.M):
        if error in public and error not in one.module.members:  # as if it were imported there
            one.module.set_member(error, griffe.Alias(error, public[error]))


def _path(name: str, one: griffe.Object, public: dict[str, str]) -> str:
    """A member of the same class, else a public name, else a name in the same module."""
    owner = one if one.is_class else one.parent
    if owner is not None and owner.is_class and name in owner.all_members:
        return f"{public.get(owner.name, owner.path)}.{name}"
    return public.get(name, f"{one.module.path}.{name}" if name in one.module.members else name)


def _show_defaults(function: griffe.Function) -> None:
    for parameter in function.parameters:
        name = str(parameter.default)
        if name.isupper() and name in function.module.members:
            with suppress(griffe.AliasResolutionError):  # a framework's constant
                value = function.module[name].value
                parameter.default = value if isinstance(value, str) else parameter.default
