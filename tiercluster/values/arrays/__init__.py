"""Serialization of arrays and tables: a module for each library, imported on first use."""
