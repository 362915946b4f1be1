"""Where a node's entries are, and how they are read, written, scanned and moved. No I/O."""
