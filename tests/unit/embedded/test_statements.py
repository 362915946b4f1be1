"""The SQL of a local cache runs without a warning on each supported Python."""

import re
from pathlib import Path

import tiercluster.embedded


def test_no_statement_numbers_its_parameters():
    """Python 3.12.3, which Ubuntu 24.04 has, takes ``?1`` for a name, and warns about it."""
    sources = Path(tiercluster.embedded.__file__).parent.glob("*.py")

    files_with_numbers = [path.name for path in sources if re.search(r"\?\d", path.read_text())]

    assert files_with_numbers == []
