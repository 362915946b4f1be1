"""The commands `demo` and `bench`, which put load on a cluster. No other package imports them."""
