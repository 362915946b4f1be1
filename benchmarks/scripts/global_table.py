"""20 queries of a global Polars table of 3 million rows."""

import numpy as np
import polars as pl
from caching import cached, scaled

columns = np.random.default_rng(1).integers(0, 5000, (3, scaled(3_000_000)))
trips = pl.DataFrame({"start": columns[0], "metres": columns[1], "seconds": columns[2]})
trips = trips.with_columns(station=pl.format("station {}", "start"))


@cached
def typical(least_metres):
    longer = trips.filter(pl.col("metres") >= least_metres)
    return longer.group_by("station").agg(pl.col("seconds").median()).sort("station")


print([typical(100 * step)["seconds"].sum() for step in range(scaled(20))])
