"""Writers with a model, crashes of all processes, and a check of what has survived."""
