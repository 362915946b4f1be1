"""Importing the tier map's package is light enough for a client."""

from __future__ import annotations

import tiercluster.tiermap
from tests.harness.process import python_output


def test_importing_the_package_loads_no_consensus() -> None:
    program = (
        "import sys, tiercluster.tiermap, tiercluster.cluster.protocol.routing\n"
        "heavy = ('pysyncobj', 'tiercluster.tiermap.raft', 'click', 'rich', 'structlog')\n"
        "print([name for name in heavy if name in sys.modules])"
    )
    assert python_output("-c", program) == "[]\n"


def test_all_exported_names_exist_and_are_sorted() -> None:
    names = tiercluster.tiermap.__all__
    assert names == sorted(set(names), key=lambda n: (not n.isupper(), n[0].islower(), n))
    assert all(hasattr(tiercluster.tiermap, name) for name in names)
