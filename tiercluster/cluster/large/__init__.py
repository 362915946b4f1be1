"""Values too large for one entry: their parts, their manifest, and their transfer."""
