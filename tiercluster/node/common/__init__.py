"""What the workers and cores of a node share: their messages, and views of the map and the time."""
