"""Tests against the real PyTorch, Dask, Ray, Spark, Streamlit and Jupyter."""
