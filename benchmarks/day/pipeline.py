"""Five cached stages that turn a year of flights into features, and a worker that needs two."""

import sys

from stopwatch import own_work

with own_work():
    import numpy as np
    import pandas as pd

from caching import cached

LATE_MINUTES = 15
MEASURES = ["dep_delay", "distance", "hour", "month", "temp", "humid", "visib", "late_on_route"]


@cached()
def load(path):
    with own_work():
        return pd.read_parquet(path).dropna(subset="arr_delay", ignore_index=True)


@cached()
def with_weather(flights, path):
    with own_work():
        keys = ["origin", "time_hour"]
        weather = pd.read_parquet(path, columns=[*keys, "temp", "humid", "visib"])
        return flights.merge(weather.dropna(), on=keys)


@cached()
def principal_components(flights):
    with own_work():
        numbers = flights.select_dtypes("number").drop(columns="year").to_numpy("float32")
        standardized = (numbers - numbers.mean(axis=0)) / numbers.std(axis=0)
        _, axes = np.linalg.eigh(standardized.T @ standardized)
        return standardized @ axes[:, -6:]


@cached(version=LATE_MINUTES)
def label(flights):
    with own_work():
        is_late = flights.arr_delay > LATE_MINUTES
        late_on_route = is_late.groupby([flights.origin, flights.dest]).transform("mean")
        return flights.assign(is_late=is_late, late_on_route=late_on_route)


@cached(version=LATE_MINUTES)
def features(flights):
    with own_work():
        return pd.get_dummies(flights[[*MEASURES, "carrier", "origin"]]).to_numpy("float32")


flights = with_weather(load("flights.parquet"), "weather.parquet")
print(flights.distance.sum())

if "worker" not in sys.argv:
    components = principal_components(flights)
    labelled = label(flights)
    matrix = features(labelled)
    print(components[-1], labelled.is_late.sum(), matrix[-1])
