"""A `Hasher` reads files without ending the locks that the program has on them."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable

from .hashing_process import Answer, Question, answer, opened_table

if sys.platform == "win32":

    class Hasher:
        """Hashes files in the calling thread, on Windows.

        POSIX needs a helper process, because closing a file ends the program's locks on it. On
        Windows, a lock belongs to the handle that took it.
        """

        def __init__(self, find_python: Callable[[], str], table_path: str) -> None:
            self._table_path = table_path

        def ask(self, questions: list[Question]) -> list[Answer]:
            """Hash each file, and return its device, inode and hash, or an errno if that fails.

            Raises:
                OSError: A file is locked. Whoever has locked it can still read and change it.
            """
            table = opened_table(self._table_path)
            try:
                return [answer(question, table, None) for question in questions]
            finally:
                if table is not None:
                    os.close(table)

        def close(self) -> None:
            """Do nothing, since nothing stays open."""

else:
    from .posix_hasher import Hasher

__all__ = ["Hasher"]
