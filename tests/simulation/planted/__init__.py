"""Deliberate bugs that the checkers must find. `bugs` collects them all."""
