"""The duties of process 1, which a container gives to whatever program it starts.

Process 1 differs from all others in two ways. The kernel discards any signal for which it has no
handler, even SIGTERM. And it inherits each process whose parent has ended, which then stays as a
zombie until process 1 collects its exit status.

This module is loaded before anything else, so it imports as little as possible.
"""

from __future__ import annotations

import os
import signal
import sys

_SENT_BY_KERNEL = 0x80  # SI_KERNEL
_SIGNAL_MASKS = (b"SigBlk:", b"SigIgn:", b"SigCgt:")  # blocked, ignored and handled signals


def continue_below_init() -> None:
    """If this is process 1, fork, and return only in the child, which is an ordinary process.

    The parent acts as an init process, like tini, and exits when the child does.
    """
    if sys.platform == "linux" and os.getpid() == 1:
        awaited = {
            *(signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT),
            *(signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD),
        }
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if ignored, no exit status would be kept
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
        child = os.fork()
        if child == 0:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            return

        while True:
            received = signal.sigwaitinfo(awaited)
            if received.si_signo == signal.SIGCHLD:
                _collect_children(child)
                continue

            # A terminal sends Ctrl-C to the child as well, and a second one would stop it at once.
            is_ctrl_c = received.si_signo == signal.SIGINT and received.si_code == _SENT_BY_KERNEL
            if not is_ctrl_c:
                os.kill(child, received.si_signo)


def _collect_children(main_child: int) -> None:
    """Collect all children that have ended. If the main child has, exit with its code."""
    while sys.platform == "linux":
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == 0:
            return
        if pid == main_child:
            code = os.waitstatus_to_exitcode(status)  # negative for a signal
            os._exit(code if code >= 0 else 128 - code)


def are_orphans_collected() -> bool:
    """Return whether process 1 seems to collect orphans, because it attends to SIGCHLD.

    An application that a container runs as process 1 usually does not.
    """
    if sys.platform == "linux":
        try:
            with open("/proc/1/status", "rb") as status:
                masks = [line.split()[1] for line in status if line.startswith(_SIGNAL_MASKS)]
        except OSError:
            return False
        return any(int(mask, 16) & (1 << (signal.SIGCHLD - 1)) for mask in masks)
    return True
