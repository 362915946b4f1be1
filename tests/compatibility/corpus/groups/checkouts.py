"""Editable installs, all of whose code counts as the user's: NetworkX, SymPy, Markdown."""

import sys
from importlib.util import find_spec
from pathlib import Path

from tests.compatibility.corpus.cases import Case

CHECKOUT = Path("checkout").absolute()
if not CHECKOUT.exists():
    CHECKOUT.mkdir()
    for package in ("markdown", "networkx", "sympy"):
        (CHECKOUT / package).symlink_to(Path(find_spec(package).origin).parent)
sys.path.insert(0, str(CHECKOUT))

import markdown  # noqa: E402
import networkx  # noqa: E402
import sympy  # noqa: E402

X = sympy.Symbol("x")

CASES = [
    Case(networkx.closeness_centrality, lambda f, n: f(networkx.star_graph(4 + n))),
    Case(networkx.gnm_random_graph, lambda f, n: f(9, 12, seed=n), lambda graph: [*graph.edges]),
    Case(sympy.primefactors, lambda f, n: f(2026 + n)),
    Case(sympy.expand, lambda f, n: f((X + 1) ** (2 + n)), str),
    Case(markdown.markdown, lambda f, n: f(f"*step {n}*", extensions=["extra"])),
]
