"""The package on the other Pythons and systems that it supports."""
