"""The store of `tiercluster.local`: SQLite and files, used directly by the caller's process.

From the top layer to the bottom:

    embedded_store.py   `EmbeddedStore`, the entry point of this package
    connection.py       its connection for threads
    event_loop.py       its connection for asyncio
    handlers.py         what each operation (get, set, delete...) does to the entries
    transfers.py        uploads and downloads of large values
    copies.py           this machine's copies of a cluster's large values
    engine.py           locking, retries and recovery from failures, once for each process
    eviction.py         keeps the cache within its size limit
    background_sync.py  brings quick results to the disk without making their caller wait
    transaction.py      changes the tables
    entries.py          reads the tables
    database.py         one SQLite connection, with guards against lost commits
    directory.py        the folders on disk
    markers.py          the files that show which processes are using those folders
    value_files.py      the format of the files of large values
    rows.py             the format of the database

See docs/design/local-store.md.
"""
