"""Tests against other people's code, other systems, and the data of earlier releases."""
