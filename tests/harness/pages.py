"""The pages of the documentation."""

from __future__ import annotations

from tests import ROOT

DOCS = ROOT / "docs"
FOR_CONTRIBUTORS = {DOCS / "protocol.md", DOCS / "simulation.md"}
USER_PAGES = sorted({*DOCS.glob("*.md")} - FOR_CONTRIBUTORS)
