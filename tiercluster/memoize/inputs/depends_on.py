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
from tiercluster.memoize.bugs import call_user_code
from tiercluster.memoize.code.libraries import distribution_version, library_version
from tiercluster.memoize.code.origins import VARIADIC, is_user_code, signature_of
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import os_path, slashed

Dependency = str | os.PathLike[str] | Callable[..., Any] | ModuleType

URL_TIMEOUT_S: Final = 10.0
_URL_SECRETS = re.compile(r"(?<=//)[^/]*@|[?#].*")


class UncheckableInput(Unavailable):
    """A URL or a file cannot be checked for changes."""


class DependsOn:
    """The external dependencies that one function declares in ``depends_on``.

    Attributes:
        code: The listed functions, classes and modules whose code is hashed into the key.
        arguments: The cached function's parameters that the listed functions take.
    """

    def __init__(self, dependencies: Sequence[Dependency], parameters: Collection[str]) -> None:
        """Sort the dependencies by kind.

        Args:
            dependencies: The value of ``depends_on``.
            parameters: The names of the cached function's parameters.

        Raises:
            TypeError: The option or a dependency has the wrong type.
            ValueError: A dependency names an unknown package, URL scheme or argument.
        """
        if not isinstance(dependencies, list | tuple):
            raise TypeError(f"depends_on must be a list, not {dependencies!r}")
        self.code: list[Any] = []
        self._paths: list[str] = []
        self._urls: list[str] = []
        self._probes: list[tuple[Symbol, Callable[..., Any], Sequence[str]]] = []
        for dependency in dependencies:
            if isinstance(dependency, str):
                self._add_text(dependency)
            elif isinstance(dependency, os.PathLike):
                self._paths.append(os.fspath(dependency))
            elif isinstance(dependency, type | ModuleType):
                self.code.append(dependency)
                if not is_user_code(dependency):
                    is_class = isinstance(dependency, type)
                    self._add_library(dependency.__module__ if is_class else dependency.__name__)
            elif callable(dependency) and not inspect.iscoroutinefunction(dependency):
                self._add_function(dependency, parameters)
            else:
                raise TypeError(
                    f"depends_on takes strings, paths and plain functions, not {dependency!r}"
                )
        self.arguments = {name for _, _, names in self._probes for name in names}

    def _add_text(self, text: str) -> None:
        match text.partition(":"):
            case "env", ":", name:
                symbol = Symbol(SymbolKind.ENVIRONMENT_VARIABLE, name)
                self._probes.append((symbol, partial(os.getenv, name), ()))
            case "package", ":", name:
                if not (version := distribution_version(name)):
                    raise ValueError(f"depends_on names {name!r}, which pip has not installed")
                self._probes.append((Symbol(SymbolKind.PACKAGE_VERSION, name), lambda: version, ()))
            case "http" | "https", ":", _:
                self._urls.append(text)
            case scheme, ":", rest if rest.startswith("//"):
                raise ValueError(
                    f"depends_on cannot check {scheme}://; give it a function that does"
                )
            case _:
                self._paths.append(os_path.expanduser(text))

    def _add_library(self, module: str) -> None:
        """Depend on the version of a module's library, since a library's code is not hashed."""
        name = module.partition(".")[0]
        if name not in sys.stdlib_module_names:
            version = str(library_version(name))
            self._probes.append((Symbol(SymbolKind.PACKAGE_VERSION, name), lambda: version, ()))

    def _add_function(self, function: Callable[..., Any], parameters: Collection[str]) -> None:
        listed = signature_of(function, follow_wrapped=True).parameters.values()
        own = [parameter for parameter in listed if parameter.kind not in VARIADIC]
        required = [parameter.name for parameter in own if parameter.default is parameter.empty]
        unknown = [name for name in required if name not in parameters]
        name = getattr(function, "__name__", type(function).__name__)
        if unknown and name == "<lambda>":
            raise ValueError(f"a lambda in depends_on takes {unknown[0]!r}, which is no argument")
        if not unknown:
            names = [parameter.name for parameter in own if parameter.name in parameters]
            self._probes.append((Symbol(SymbolKind.FUNCTION_RESULT, f"{name}()"), function, names))
        if own and name != "<lambda>":  # the cached function may call it with other arguments
            self.code.append(function)

    def values(self, arguments: Mapping[str, Any] | None) -> Iterator[tuple[Symbol, Any]]:
        """Yield the label and current value of each environment variable, package and function.

        Args:
            arguments: The call's arguments by name. With None, functions that need them are
                skipped.
        """
        for label, probe, names in self._probes:
            if arguments is not None or not names:
                yield (
                    label,
                    call_user_code(probe, **{name: (arguments or {})[name] for name in names}),
                )

    def paths(self) -> Iterator[str]:
        """Yield the files and directories, with globs expanded. An unmatched glob is kept."""
        for path in self._paths:
            matches = [] if os_path.exists(path) else glob.glob(path, recursive=True)
            yield from sorted(map(slashed, matches or [path]))

    def validators(self) -> Iterator[tuple[Symbol, str]]:
        """Yield the label of each URL with its ETag or Last-Modified header. This blocks.

        Raises:
            UncheckableInput: A server cannot be reached, or sends neither header.
        """
        for url in self._urls:
            label = Symbol(SymbolKind.URL, _URL_SECRETS.sub("", url))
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
    raise UncheckableInput(f"the {label} cannot be checked ({why})")
