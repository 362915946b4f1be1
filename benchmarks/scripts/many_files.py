"""300 files, which a helper reads with `csv`."""

import csv
import statistics

from caching import cached, scaled


def readings(day):
    with open(f"days/{day}.csv") as file:
        return [int(row["reading"]) for row in csv.DictReader(file)]


@cached
def spread(day):
    return statistics.stdev(readings(day))


print([spread(day + 1) for day in range(scaled(300))])
