"""A process finds out, without dying, whether its filter of system calls forbids mincore."""

from __future__ import annotations

import subprocess
import sys
from ctypes.util import find_library

import pytest

from tiercluster.platforms.system_calls import allows_mincore

UNDER_FILTER = """
import ctypes, sys
from tiercluster.platforms.system_calls import allows_mincore

ALLOW, KILL_PROCESS = ctypes.c_uint32(0x7FFF0000), ctypes.c_uint32(0x80000000)
seccomp = ctypes.CDLL("libseccomp.so.2")
seccomp.seccomp_init.restype = ctypes.c_void_p
rules = ctypes.c_void_p(seccomp.seccomp_init(ALLOW))
seccomp.seccomp_rule_add(rules, KILL_PROCESS, seccomp.seccomp_syscall_resolve_name(b"mincore"), 0)
assert seccomp.seccomp_load(rules) == 0
print(allows_mincore(sys.executable))
"""


def test_mincore_is_allowed_without_a_filter() -> None:
    assert allows_mincore(sys.executable)


@pytest.mark.linux
@pytest.mark.slow
def test_a_filter_that_kills_callers_of_mincore_is_noticed() -> None:
    assert find_library("seccomp"), "this test needs libseccomp, which comes with systemd"
    assert subprocess.check_output([sys.executable, "-c", UNDER_FILTER], text=True) == "False\n"
