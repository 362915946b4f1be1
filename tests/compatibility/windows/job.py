"""A user's script. It prints what its cached functions return, and which of them have run."""

import argparse
import glob
import os
from os import listdir
from os.path import exists, join
from pathlib import Path

import numpy as np
import pandas as pd
from steps.text import title

import tiercluster

cache = tiercluster.Client.from_env(timeout=60)
DATA = Path(__file__).parent / "data"
SALES = os.path.join(os.path.dirname(__file__), "data", "sales.csv")


@cache.cached
def from_helper(year):
    print("ran from_helper")
    return title(year)


@cache.cached
def from_path(path):
    print("ran from_path")
    return Path("reports", path.name)


@cache.cached
def from_path_in_global():
    print("ran from_path_in_global")
    return int(pd.read_csv(DATA / "sales.csv")["amount"].sum())


@cache.cached
def from_text_in_global():
    print("ran from_text_in_global")
    with open(SALES) as file:
        return file.read()


@cache.cached
def from_listings():
    print("ran from_listings")
    found = glob.glob(os.path.join("data", "**", "*.csv"), recursive=True)
    return len(found), sorted(listdir("data")), exists(join("data", "extra.csv"))


@cache.cached
def from_array(array):
    print("ran from_array")
    return array * 2


@cache.cached
def pickled():
    print("ran pickled")
    return argparse.ArgumentTypeError("only pickle stores this")


print(ascii(from_helper(2026)), from_path_in_global(), repr(from_text_in_global()), from_listings())
for path in (Path("data", "sales.csv"), DATA):
    print(from_path(path) == Path("reports", path.name))
print(from_array(np.arange(10**6)).sum(), pickled())
