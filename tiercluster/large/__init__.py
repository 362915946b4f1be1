"""Values too large for one entry: their chunks, their manifest, and their transfer."""
