"""The warnings about things that a cached function reads, but that its key cannot include."""

from __future__ import annotations

from typing import Final

from tiercluster.memoize.caveats import UNNOTICED, Caveat

OWN_CHANGE: Final = "changes {}, which it also reads"
UNSEEN_FIELDS: Final = "will not notice changes to the fields of its {} classes"


def unnoticed_input(subject: str, name: str) -> Caveat:
    """Return the general warning about something that the code reads and the key omits."""
    return Caveat(UNNOTICED, subject, "List what the result depends on in depends_on=", name)


def unnoticed_store(label: str, name: str) -> Caveat:
    """Return the warning about a variable or argument that holds a client of a data store."""
    remedy = "In depends_on=, list a function that returns the version of that data"
    return Caveat(UNNOTICED, f"the data behind the {label}", remedy, name)


def unnoticed_table(name: str) -> Caveat:
    """Return the warning about a table that a query reads from DuckDB's default connection."""
    remedy = "Keep the table's rows in a global DataFrame, or list their sources in depends_on="
    return Caveat(UNNOTICED, f"the table {name}", remedy, name)


def unnoticed_fields(framework: str) -> Caveat:
    """Return the warning about fields that cannot be hashed, such as the columns of an ORM."""
    remedy = "Pass version=, and increase it when a field changes"
    return Caveat(UNSEEN_FIELDS, framework, remedy, framework)


def changed_by_function(label: str, name: str, advice: str | None) -> Caveat:
    """Return the warning about a variable that a cached function both reads and changes."""
    remedy = "A cache hit skips that change, so make the change in the caller"
    if advice is not None:
        remedy += f". {advice}"
    return Caveat(OWN_CHANGE, f"the {label}", remedy, name)


def callee_has_custom_key(name: str) -> Caveat:
    """Return the warning about calling a cached function whose key does not cover its code."""
    what = (
        "may store an outdated result, because it calls {}, which uses key= and so does not "
        "notice edits to its code"
    )
    return Caveat(what, name, "After such an edit, call clear() on both functions", name)
