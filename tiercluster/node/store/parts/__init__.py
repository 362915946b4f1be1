"""Parts, the files of large values: disk space, transfers, replication and removal. Pure."""
