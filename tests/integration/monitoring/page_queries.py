"""What the tests in a browser ask of the dashboard."""

from __future__ import annotations

from tests.harness.cluster import ClusterUnderTest

# Not `innerWidth`, which a phone widens to whatever overflows.
IS_WIDER = "document.documentElement.scrollWidth > document.documentElement.clientWidth"


def texts(selector: str) -> str:
    return f"[...document.querySelectorAll({selector!r})].map((one) => one.innerText)"


def boxes(selector: str) -> str:
    found = f"[...document.querySelectorAll({selector!r})]"
    return f"{found}.map((one) => one.getBoundingClientRect().toJSON()).filter((box) => box.width)"


def page_of(cluster: ClusterUnderTest) -> str:
    return f"http://127.0.0.1:{cluster.ports['n1'].http}/"
