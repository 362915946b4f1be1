"""Looks at the cluster again and again until nothing is missing."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from tiercluster.cluster.errors import DeadlineExceeded, Unavailable
from tiercluster.node.health.view import View

from .admin_connection import look_through
from .exit_codes import Code, Stop, tell
from .session import AdminLike

AGAIN_S = 0.5  # between two checks, unless the map changes


def wait_until_none(
    missing: Callable[[View], Sequence[str]],
    admin: AdminLike,
    timeout_s: float,
    wanted: str = "ready",
    *,
    is_asked_for: bool = True,
) -> View:
    """Wait until ``missing`` returns nothing and return that view. Keeps waiting while no member
    answers: the only address given may be that of the node being restarted.

    ``is_asked_for``: the user said --wait. Then the reasons are printed on stderr whenever they
    change, and the exit code after ``timeout_s`` is 5; otherwise it is 1."""
    deadline, told = time.monotonic() + timeout_s, ""
    while True:
        try:
            view = look_through(admin)
            text = "; ".join(missing(view))
            if not text:
                return view
        except (Unavailable, DeadlineExceeded) as error:
            view, text = None, str(error)
        left = deadline - time.monotonic()
        if left <= 0:
            code = Code.TIMED_OUT if is_asked_for else Code.FAILED
            raise Stop(code, f"not {wanted} after {timeout_s:.3g} s: {text}")
        if is_asked_for and text != told:
            tell(f"waiting: {text}")
        told = text
        _pause(admin, view, min(left, AGAIN_S))


def _pause(admin: AdminLike, view: View | None, pause_s: float) -> None:
    if view is None:
        time.sleep(pause_s)
        return
    with suppress(Unavailable, DeadlineExceeded):
        admin.watch(view.map.version, pause_s)
