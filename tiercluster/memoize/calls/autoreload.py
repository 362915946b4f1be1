"""Makes cached functions follow IPython's ``%autoreload``.

It has two methods. It first tries to *patch* the edited functions field by field, even by writing
to their memory. If that raises, it reloads the module, and updates the old objects by a list of
rules, so that ``from module import f`` follows the edit. A cached function needs the second.
"""

from __future__ import annotations

import sys
from types import FrameType, MethodType, ModuleType
from typing import Any

from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.reach.tracking import Tracked


def is_patching(caller: FrameType) -> bool:
    """Return whether a frame belongs to IPython's code that patches functions in place."""
    return str(caller.f_globals.get("__name__")).startswith("IPython.extensions.deduperreload")


def add_rules() -> None:
    """Teach ``%autoreload`` to update cached functions, if that extension is loaded."""
    extension = sys.modules.get("IPython.extensions.autoreload")
    rules = getattr(extension, "UPDATE_RULES", None)

    # Each rule is a test for an old and a new object, and the action to take if it passes.
    update_rule = (_are_both_cached, _update_in_place)
    if isinstance(rules, list) and update_rule not in rules:
        rules.insert(0, update_rule)  # before IPython's rule for methods
        rules.append((_was_decorator_added_or_removed, _replace_in_user_modules))


def _unbound(function: Any) -> Any:
    """Return the function of a bound method, and any other object as it is.

    `classmethod` binds a cached function as an ordinary method.
    """
    return function.__func__ if type(function) is MethodType else function


def _are_both_cached(old: object, new: object) -> bool:
    old = _unbound(old)
    new = _unbound(new)
    return type(old) is type(new) and issubclass(type(old), Tracked)


def _update_in_place(old: object, new: object) -> None:
    _unbound(old)._become(_unbound(new))


def _was_decorator_added_or_removed(old: Any, new: Any) -> bool:
    """Return whether a reload has added `cached` to a function, or removed it.

    Methods are excluded, because IPython replaces them itself.
    """
    return callable(old) and (_is_cached_top_level(old) or _is_cached_top_level(new))


def _is_cached_top_level(function: object) -> bool:
    return issubclass(type(function), Tracked) and "." not in getattr(function, "__qualname__", "")


def _replace_in_user_modules(old: Any, new: Any) -> None:
    """Replace the old function by the new one in the globals of all the user's modules.

    An update in place is impossible, because an object cannot change its type.
    """
    for module in list(sys.modules.values()):
        if issubclass(type(module), ModuleType) and is_user_code(module):
            variables = vars(module)
            for name, value in list(variables.items()):
                if value is old:
                    variables[name] = new
