"""The classes that applications use: `Client`, `AsyncClient`, `Admin`, and `tiercluster.local`."""
