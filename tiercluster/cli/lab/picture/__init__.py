"""A picture of what clients saw while tiers failed and came back."""
