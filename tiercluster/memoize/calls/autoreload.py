"""Makes cached functions follow IPython's ``%autoreload``.

It has two methods. It first tries to *patch* the edited functions field by field, even by writing
to their memory. If that raises, it reloads the module, and updates the old objects by a list of
rules, so that ``from module import f`` follows the edit. A cached function needs the second.
"""

from __future__ import annotations

import sys
from types import FrameType, MethodType, ModuleType
from typing import Any

from tiercluster.memoize.code.origins import is_users
from tiercluster.memoize.reach.reach import Tracked


def is_patching(caller: FrameType) -> bool:
    return str(caller.f_globals.get("__name__")).startswith("IPython.extensions.deduperreload")


def add_rules() -> None:
    rules = getattr(sys.modules.get("IPython.extensions.autoreload"), "UPDATE_RULES", None)
    if isinstance(rules, list) and (_are_alike, _update) not in rules:
        rules.insert(0, (_are_alike, _update))  # before IPython's rule for methods
        rules.append((_has_other_decorator, _rebind))


def _unbound(one: Any) -> Any:
    """Since Python 3.13, `classmethod` binds a cached function as an ordinary method."""
    return one.__func__ if type(one) is MethodType else one


def _are_alike(old: object, new: object) -> bool:
    old = _unbound(old)
    new = _unbound(new)
    return type(old) is type(new) and issubclass(type(old), Tracked)


def _update(old: object, new: object) -> None:
    _unbound(old)._become(_unbound(new))


def _has_other_decorator(old: Any, new: Any) -> bool:
    """Whether `cached` was added to a function or removed from it. IPython replaces a method."""
    cached = [one for one in (old, new) if issubclass(type(one), Tracked)]
    return any("." not in getattr(one, "__qualname__", "") for one in cached) and callable(old)


def _rebind(old: Any, new: Any) -> None:
    """An object cannot change its type, so give the new one to all that have imported the old."""
    for module in list(sys.modules.values()):
        if issubclass(type(module), ModuleType) and is_users(module):
            known = vars(module)
            known.update({name: new for name, one in list(known.items()) if one is old})
