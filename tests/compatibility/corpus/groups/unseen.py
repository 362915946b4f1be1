"""Twenty that were written before any was tried: scikit-image, Biopython, NLTK, igraph, Pint, more.

They show how the general rules fare with libraries for which nobody has adjusted them.
"""

import io
from datetime import datetime
from pathlib import Path

import h5py
import igraph
import jsonschema
import nltk
import pint
import pygments
import uncertainties
import yaml
from Bio import Align, Phylo, SeqIO
from dateutil import rrule
from packaging.requirements import Requirement
from pygments import formatters, lexers
from skimage import measure, segmentation, transform
from uncertainties import umath

from tests.compatibility.corpus.cases import VARIANTS, Case, normal

UNITS = pint.get_application_registry()
GRAMMAR = nltk.CFG.fromstring("S -> N V\nN -> 'cats' | 'dogs'\nV -> 'sleep'")
ORDERS = jsonschema.Draft202012Validator({"properties": {"count": {"minimum": 1}}})
for variant in VARIANTS:
    if not Path(f"signal{variant}.h5").exists():
        with h5py.File(f"signal{variant}.h5", "w") as new:
            new["samples"] = normal(variant, 9)


def find_regions(picture):
    return measure.regionprops(measure.label(picture > 1))


def speed(distance, time):
    return (distance / time).to("km/h")


def parse_amount(text):
    return UNITS.Quantity(text).to_base_units()


def count_words(text):
    return nltk.FreqDist(nltk.wordpunct_tokenize(text))


def parse_sentence(words):
    return list(nltk.ChartParser(GRAMMAR).parse(words))


def train_classifier(examples):
    return nltk.NaiveBayesClassifier.train(examples)


def read_genes(path):
    with path.open() as file:
        return list(SeqIO.parse(file, "fasta"))


def align(aligner, first, second):
    return aligner.align(first, second)[0]


def read_tree(text):
    return Phylo.read(io.StringIO(text), "newick")


def propagate(angle):
    return umath.sin(angle) * 2


def communities(graph):
    return graph.community_fastgreedy().as_clustering()


def lattice(side):
    return igraph.Graph.Lattice([side, side], circular=False)


def read_signal(name):
    with h5py.File(name) as file:
        return file["samples"][:]


def read_settings(path):
    return yaml.safe_load(path.read_text())


def complaints(order):
    return [error.message for error in ORDERS.iter_errors(order)]


def next_dates(rule, after):
    return list(rule.xafter(after, count=3))


def parse_requirements(lines):
    return [Requirement(line) for line in lines]


NEW_YEAR = datetime(2026, 1, 1)
CASES = [
    Case(
        find_regions,
        lambda f, n: f(normal(n, 9, 9)),
        lambda found: [region.area for region in found],
    ),
    Case(segmentation.slic, lambda f, n: f(normal(n, 16, 16, 3), 4, enforce_connectivity=False)),
    Case(
        transform.estimate_transform,
        lambda f, n: f("affine", normal(n, 5, 2), normal(9, 5, 2)),
        lambda found: found([[1, 2]]),
    ),
    Case(speed, lambda f, n: f(UNITS.Quantity(100 + n, "m"), UNITS.Quantity(9, "s")), str),
    Case(parse_amount, lambda f, n: f(f"{n} miles"), lambda one: str(one + UNITS.Quantity("1 m"))),
    Case(count_words, lambda f, n: f("tea, " * (n + 1)), lambda counts: counts.most_common()),
    Case(parse_sentence, lambda f, n: f([("cats", "dogs")[n], "sleep"]), str),
    Case(
        train_classifier,
        lambda f, n: f([({"sweet": True}, "cake")] * (n + 1) + [({"sweet": False}, "tea")]),
        lambda classifier: classifier.prob_classify({"sweet": True}).prob("cake"),
    ),
    Case(
        read_genes,
        lambda f, n: f(Path(f"genes{n}.fasta")),
        lambda records: [(record.id, str(record.seq.translate())) for record in records],
    ),
    Case(align, lambda f, n: f(Align.PairwiseAligner(), "GATTACA", "GAT" + "C" * n), str),
    Case(read_tree, lambda f, n: f(f"(a:1,(b:2,c:{n}):1);"), lambda tree: tree.distance("a", "c")),
    Case(propagate, lambda f, n: f(uncertainties.ufloat(n, 0.1)), repr),
    Case(communities, lambda f, n: f(igraph.Graph.Ring(8 + n)), lambda found: found.membership),
    Case(lattice, lambda f, n: f(2 + n), lambda graph: graph.get_edgelist()),
    Case(read_signal, lambda f, n: f(f"signal{n}.h5")),
    Case(read_settings, lambda f, n: f(Path(f"settings{n}.yaml"))),
    Case(complaints, lambda f, n: f({"count": n})),
    Case(next_dates, lambda f, n: f(rrule.rrule(rrule.WEEKLY, NEW_YEAR, n + 1), NEW_YEAR)),
    Case(parse_requirements, lambda f, n: f([f"numpy>={n}", "scipy; os_name == 'posix'"]), str),
    Case(
        pygments.highlight,
        lambda f, n: f(f"x = {n}", lexers.PythonLexer(), formatters.HtmlFormatter()),
    ),
]
