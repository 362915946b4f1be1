"""Describes the hidden inputs that the analysis of a function's code can find."""

from __future__ import annotations

from tiercluster.memoize.hidden_inputs import HiddenInput


def computed_lookup(module: str, expression: str) -> HiddenInput:
    """Describe what the code finds by a computed name, as with `eval` or `import_module`."""
    return HiddenInput(
        f"the module {module} uses {expression}, and tiercluster cannot check what that finds",
        "List whatever the function finds that way in depends_on=",
        name=expression,
    )


def unreadable_attribute(label: str, variable: str) -> HiddenInput:
    """Describe a part of a pool or a progress bar that can affect a result, but is not exposed."""
    return HiddenInput(
        f"tiercluster cannot check the {label}",
        "If the result depends on it, list it in depends_on=",
        name=variable,
    )


def duckdb_table(name: str) -> HiddenInput:
    """Describe a table that a query reads from DuckDB's default connection."""
    return HiddenInput(
        f"it reads the table {name}, which is inside DuckDB, where tiercluster cannot check it",
        "List the sources of the table's rows in depends_on=",
        name=name,
    )


def library_fields(library: str) -> HiddenInput:
    """Describe the fields of a class that cannot be hashed, such as the columns of an ORM."""
    return HiddenInput(
        f"tiercluster cannot check the fields of its {library} classes",
        "Pass version=1, and increase it when a field changes",
    )


def changed_variable(label: str, advice: str) -> HiddenInput:
    """Describe a variable that a cached function both reads and changes."""
    return HiddenInput(
        f"it changes the {label}, which it also reads, and a cache hit would skip that change",
        f"Make the change in the caller. {advice}",
    )
