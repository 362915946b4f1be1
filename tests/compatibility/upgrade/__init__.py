"""Data directories of released versions, which every later version must open."""
