"""Three steps that pass on 3 million rows, from a file that Arrow reads."""

from caching import cached
from pyarrow import csv


@cached
def load(name):
    return csv.read_csv(name).to_pandas()


@cached
def ranked(readings):
    return readings.assign(place=readings.groupby("sensor").reading.rank()).sort_values("place")


@cached
def summary(readings):
    return readings.groupby("sensor").describe()


print(summary(ranked(load("year.csv"))).to_csv())
