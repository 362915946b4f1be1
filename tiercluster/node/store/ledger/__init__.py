"""Persistent entries: when their changes reach the disk, and the removal of orphans."""
