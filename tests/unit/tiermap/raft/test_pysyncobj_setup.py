"""What is checked and replaced in pysyncobj when it is imported."""

from __future__ import annotations

import runpy
import socket

import pysyncobj.syncobj
import pysyncobj.version
import pytest

from tiercluster.common.clock import monotonic
from tiercluster.tiermap.raft import pysyncobj_setup


def test_another_release_of_the_library_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pysyncobj.version, "VERSION", "0.3.18")
    with pytest.raises(ImportError, match=r"exactly, found 0\.3\.18"):
        runpy.run_path(pysyncobj_setup.__file__, run_name=f"{pysyncobj_setup.__name__}_again")


def test_the_library_reads_the_clock_that_counts_sleep() -> None:
    assert pysyncobj.syncobj.monotonicTime is monotonic


def test_addresses_can_still_be_formatted_after_the_import() -> None:
    assert socket.inet_ntop(socket.AF_INET, b"\x7f\x00\x00\x01") == "127.0.0.1"
