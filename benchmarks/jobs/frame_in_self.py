"""12 calls of a method, with a pandas frame of a million rows in `self`."""

import numpy as np
import pandas as pd
from caching import cached, scaled


class Market:
    def __init__(self, rows):
        random = np.random.default_rng(3)
        symbols = random.choice([f"stock {n}" for n in range(200)], rows)
        self.ticks = pd.DataFrame({"symbol": symbols, "price": random.random(rows)})

    @cached
    def swings(self, window):
        spread = self.ticks.groupby("symbol").price.rolling(window).std()
        return spread.groupby("symbol").max()


market = Market(scaled(1_000_000))
# joblib's decorator does not bind `self`.
print([Market.swings(market, 2 + step).sum() for step in range(scaled(12))])
