"""10 searches in plain Python, with a list of 10,000 records as an argument."""

from difflib import SequenceMatcher

from caching import cached, scaled


@cached
def closest(customers, street):
    return max(customers, key=lambda row: SequenceMatcher(None, row["street"], street).ratio())


rows = [
    {"id": n, "street": f"{n * 37} Mill Lane", "orders": [n, n + 1]} for n in range(scaled(10_000))
]
print([closest(rows, f"{n * 1234} Mil Ln") for n in range(scaled(10))])
