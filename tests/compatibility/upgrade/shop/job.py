"""A user's script, with one cached call for each kind of key, trace and result.

Released archives hold its results, so nothing in this directory may be changed.
Usage: ``python job.py DIRECTORY|ADDRESS``. It prints the key of each call, and what it returned.
"""

import json
import os
import sys
from dataclasses import dataclass
from datetime import date
from enum import Enum
from pathlib import Path

import numpy
import pandas
import prices

import tiercluster

connect = tiercluster.local if os.path.isdir(sys.argv[1]) else tiercluster.Client
cache = connect(sys.argv[1], timeout=60, persist=True)

HERE = Path(__file__).parent
SETTINGS = {"rate": 0.2, "workers": 4}


class Season(Enum):
    WINTER = 1


@dataclass(frozen=True)
class Order:
    day: date
    season: Season


class Model:
    def __init__(self, weights):
        self.weights = weights
        self.activation = abs  # so that it needs a pickle

    def __repr__(self):
        return f"Model({self.weights})"

    @cache.cached
    def predict(self, factor=2):
        return [weight * factor for weight in self.weights]


@cache.cached
def of_arguments(*arguments):
    return len(arguments)


@cache.cached
def of_code():
    return prices.gross(10, SETTINGS["rate"])


@cache.cached
def of_path(path):
    return path.is_file()


@cache.cached
def of_trace():
    with open("data/sales.csv") as file:
        return file.read(), os.listdir("data"), os.path.exists(".env"), os.getenv("SHOP_REGION")


@cache.cached(version=2, ignore=["verbose"], depends_on=["env:SHOP_REGION"], tags=["orders"])
def of_options(verbose):
    return Order(date(2026, 1, 2), Season.WINTER)


@cache.cached
def table():
    return pandas.DataFrame(numpy.eye(2))


@cache.cached
def pickled():
    return Model([1, 2])


@cache.batched
def lengths(texts):
    return [len(text) for text in texts]


CALLS = {
    "scalars": (of_arguments, None, True, 1, 1.5, "grüße", b"\xff"),
    "containers": (of_arguments, [1], (2,), {"a": {3}}),
    "many records": (of_arguments, [{"id": number} for number in range(1000)]),
    "classes": (of_arguments, Order(date(2026, 1, 2), Season.WINTER), prices.gross),
    "array": (of_arguments, numpy.eye(3)),
    "frame": (of_arguments, pandas.DataFrame(numpy.eye(2))),
    "method": (Model([1, 2]).predict,),
    "code": (of_code,),
    "file": (of_path, HERE / "data/sales.csv"),
    "directory": (of_path, Path("data")),
    "trace": (of_trace,),
    "options": (of_options, False),
    "table": (table,),
    "pickle": (pickled,),
    "batch": (lengths, ["tea"]),
}

with cache:
    report = {
        name: {
            "key": function.key_for(*arguments),
            "found": function.explain(*arguments).reason,
            "result": repr(function(*arguments)),
        }
        for name, (function, *arguments) in CALLS.items()
    }
print(json.dumps(report, indent=1))
