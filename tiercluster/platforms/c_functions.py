"""Declares functions of Windows' C libraries, so that they can be called with keywords."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Mapping
from typing import Any

assert sys.platform == "win32"

_INPUT_PARAMETER = 1  # a flag of ctypes


def declare_function(
    library: ctypes.CDLL, name: str, result_type: Any, parameters: Mapping[str, Any]
) -> Callable[..., Any]:
    """Return a function of a library. After a call, `ctypes.get_last_error` has its error code.

    Args:
        library: The library that exports the function.
        name: The function's name.
        result_type: The ctypes type of its result.
        parameters: A name and the ctypes type of each parameter, in the order of the C declaration.
    """
    prototype = ctypes.WINFUNCTYPE(result_type, *parameters.values(), use_last_error=True)
    parameter_flags = tuple((_INPUT_PARAMETER, parameter) for parameter in parameters)
    return prototype((name, library), parameter_flags)
