"""Tables, arrays and pictures: pandas, Polars, DuckDB, xarray, Shapely, Pillow, Matplotlib."""

import io
from pathlib import Path

import duckdb
import pandas
import polars
import shapely
import xarray
from matplotlib.figure import Figure
from PIL import Image

from tests.compatibility.corpus.cases import Case, normal, sales

SALES = sales(0)


def read_sales(name):
    return pandas.read_csv(name, parse_dates=["day"])


def price_bands(count):
    return SALES.groupby(pandas.qcut(SALES.price, count), observed=True).sold.mean()


def export(table):
    return io.StringIO(table.to_csv())


def total(plan):
    return plan.select(polars.col("sold").sum()).collect()


def query(path):
    with duckdb.connect() as database:
        return database.sql(f"select shop, max(price) from '{path}' group by 1 order by 1").df()


def anomalies(grid):
    return grid - grid.mean("time")


def surroundings(place, distance):
    return place.buffer(distance)


def open_photo(path):
    photo = Image.open(path)
    photo.load()
    return photo


def plot(table):
    figure = Figure()
    figure.subplots().plot(table.price)
    return figure


CASES = [
    Case(read_sales, lambda f, n: f(f"sales{n}.csv")),
    Case(price_bands, lambda f, n: f(2 + n)),
    Case(export, lambda f, n: f(sales(n)), lambda buffer: buffer.read()),
    Case(total, lambda f, n: f(polars.scan_parquet(f"sales{n}.parquet")), lambda sums: sums.rows()),
    Case(query, lambda f, n: f(Path(f"sales{n}.parquet"))),
    Case(
        anomalies,
        lambda f, n: f(xarray.DataArray(normal(n, 4, 3), dims=("time", "place"))),
        lambda grid: (grid.dims, grid.values),
    ),
    Case(surroundings, lambda f, n: f(shapely.Point(n, 0), 2), lambda area: area.wkt),
    Case(open_photo, lambda f, n: f(Path(f"photo{n}.ppm")), lambda photo: photo.tobytes()),
    Case(plot, lambda f, n: f(sales(n)), lambda figure: figure.axes[0].lines[0].get_ydata()),
]
