"""How large values travel between clients and real nodes."""
