"""The cold process, which does all of a node's disk I/O, and the files that it keeps.

The cold tier's *store* is one directory, which has:

- The log: numbered blocks of entries, in a series of segment files (`log.py`).
- The ledger: the SQLite database of the persistent entries (`ledger.py`).
- The parts: the files of large values (`parts.py`).
- The *identity*: a small file with the store's id, and that of the *session*, which changes each
  time that the store is opened (`directory.py`).
- After a clean close, the *marker*: a file with the indexes that the next process needs in order to
  reuse the log (`marker.py`).
"""
