"""The ``depends_on`` option: what a result depends on outside the program."""

from __future__ import annotations

import glob
import inspect
import os
import re
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from types import ModuleType
from typing import Any, Final

from tiercluster.errors import Unavailable
from tiercluster.memoize.bugs import unshielded
from tiercluster.memoize.code.libraries import distribution_version, library_version
from tiercluster.memoize.code.origins import is_users
from tiercluster.platforms.paths import os_path, slashed

Dependency = str | os.PathLike[str] | Callable[..., Any] | ModuleType

URL_TIMEOUT_S: Final = 10.0
_URL_SECRETS = re.compile(r"(?<=//)[^/]*@|[?#].*")


class NoValidator(Unavailable):
    """It is not known whether the resource at a URL, or what is in a file, has changed."""


class Outside:
    """The dependencies of one function, whose parameters are ``parameters``.

    Attributes:
        code: The functions, classes and modules whose reach counts.
        arguments: The names of the call's arguments that the functions take.
    """

    def __init__(self, dependencies: Sequence[Dependency], parameters: Collection[str]) -> None:
        """TypeError or ValueError for an invalid dependency."""
        if not isinstance(dependencies, list | tuple):
            raise TypeError(f"depends_on must be a list, not {dependencies!r}")
        self.code: list[Any] = []
        self._paths: list[str] = []
        self._urls: list[str] = []
        self._probes: list[tuple[str, Callable[..., Any], Sequence[str]]] = []
        for one in dependencies:
            if isinstance(one, str):
                self._add_text(one)
            elif isinstance(one, os.PathLike):
                self._paths.append(os.fspath(one))
            elif isinstance(one, type | ModuleType):
                self.code.append(one)
                if not is_users(one):
                    self._add_library(one.__module__ if isinstance(one, type) else one.__name__)
            elif callable(one) and not inspect.iscoroutinefunction(one):
                self._add_function(one, parameters)
            else:
                raise TypeError(f"depends_on takes strings, paths and plain functions, not {one!r}")
        self.arguments = {name for _, _, names in self._probes for name in names}

    def _add_text(self, text: str) -> None:
        match text.partition(":"):
            case "env", ":", name:
                self._probes.append((f"environment variable {name}", partial(os.getenv, name), ()))
            case "package", ":", name:
                if not (version := distribution_version(name)):
                    raise ValueError(f"depends_on names {name!r}, which pip has not installed")
                self._probes.append((f"package {name}", lambda: version, ()))
            case "http" | "https", ":", _:
                self._urls.append(text)
            case scheme, ":", rest if rest.startswith("//"):
                raise ValueError(
                    f"depends_on cannot check {scheme}://; give it a function that does"
                )
            case _:
                self._paths.append(os_path.expanduser(text))

    def _add_library(self, module: str) -> None:
        """Its code is not followed, so its version stands for that."""
        name = module.partition(".")[0]
        if name not in sys.stdlib_module_names:
            version = str(library_version(name))
            self._probes.append((f"package {name}", lambda: version, ()))

    def _add_function(self, function: Callable[..., Any], parameters: Collection[str]) -> None:
        try:
            own = list(inspect.signature(function).parameters.values())
        except ValueError:  # not written in Python
            own = []
        own = [one for one in own if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)]
        unknown = [
            one.name for one in own if one.default is one.empty and one.name not in parameters
        ]
        name = getattr(function, "__name__", type(function).__name__)
        if unknown and name == "<lambda>":
            raise ValueError(f"a lambda in depends_on takes {unknown[0]!r}, which is no argument")
        if not unknown:
            names = [one.name for one in own if one.name in parameters]
            self._probes.append((f"result of {name}()", function, names))
        if own and name != "<lambda>":  # the cached function may call it with other arguments
            self.code.append(function)

    def values(self, arguments: Mapping[str, Any] | None) -> Iterator[tuple[str, Any]]:
        """The label and current value of each variable, package and function. Without
        ``arguments``, the functions that need them are left out."""
        for label, probe, names in self._probes:
            if arguments is not None or not names:
                yield label, unshielded(probe, **{name: (arguments or {})[name] for name in names})

    def paths(self) -> Iterator[str]:
        """The files and directories. A pattern without a match stands for itself."""
        for path in self._paths:
            matches = [] if os_path.exists(path) else glob.glob(path, recursive=True)
            yield from sorted(map(slashed, matches or [path]))

    def validators(self) -> Iterator[tuple[str, str]]:
        """The label and the ETag of each URL. `NoValidator` if a server does not tell."""
        for url in self._urls:
            label = f"URL {_URL_SECRETS.sub('', url)}"
            yield label, _validator(url, label)


def _validator(url: str, label: str) -> str:
    from http.client import HTTPException  # noqa: PLC0415 - slow to import
    from urllib.error import HTTPError  # noqa: PLC0415
    from urllib.request import Request, urlopen  # noqa: PLC0415

    why = "it has neither an ETag nor a Last-Modified header"
    for method in ("HEAD", "GET"):  # a signed URL allows only GET; the body is not read
        try:
            with urlopen(Request(url, method=method), timeout=URL_TIMEOUT_S) as response:
                if found := response.headers["ETag"] or response.headers["Last-Modified"]:
                    return str(found)
        except HTTPError as error:
            error.close()
            why = f"HTTP status {error.code}"
        except (OSError, HTTPException, ValueError) as error:
            why = str(getattr(error, "reason", type(error).__name__))
            break
    raise NoValidator(f"the {label} cannot be checked ({why})")
