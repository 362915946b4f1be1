"""The store of `tiercluster.local`: SQLite and files, used directly by the caller's process.

    embedded_store.py   `EmbeddedStore`: the entry point of this package
    connection.py, event_loop.py   its connections, for threads and for asyncio
    verbs.py       what each operation does to the entries
    transfers.py   large values on their way to and from their files
    engine.py      one for each process: threads, forks, waiting, and recovery from failures
    eviction.py    what leaves a full cache
    entries.py     reading and changing the tables
    database.py    one SQLite connection, and what makes its commits trustworthy
    directory.py   the folders, and who uses them
    value_files.py, rows.py   the forms on disk

See docs/design/local-store.md.
"""
