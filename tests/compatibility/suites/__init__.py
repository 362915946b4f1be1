"""Other libraries' own tests, run with those libraries' functions cached."""
