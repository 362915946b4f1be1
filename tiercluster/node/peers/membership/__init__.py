"""Which node may serve a slot, and until when. Pure."""
