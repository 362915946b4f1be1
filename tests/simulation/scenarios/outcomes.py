"""The expected outcome of each verb in each state; `test_verbs_by_state` explains the cells."""

from __future__ import annotations

COLUMNS = ("UP", "DRAINING", "DRAINED", "DOWN", "RECOVERING")
TABLES = """
get        UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        5@hot             5@hot             5@warm            5@remote          5@remote
warm       5@warm            5@warm            5@cold            5@hot             5@hot
cold       5@cold            5@cold            5@hot             5@hot             5@hot
all        5@hot             5@hot             5@remote          5@remote          5@remote

set        UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        stored@hot        stored@warm       stored@warm       stored@warm       stored@warm
warm       stored@hot        stored@hot        stored@hot        stored@hot        stored@hot
cold       stored@hot        stored@hot        stored@hot        stored@hot        stored@hot
all        stored@hot        stored@hot        stored@remote     stored@remote     stored@remote

set-below  UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        stored@hot        stored@warm       stored@warm       stored@warm       stored@warm
warm       stored@warm       stored@cold       stored@cold       stored@cold       stored@cold
cold       stored@cold       stored@cold       stored@remote     stored@remote     stored@remote
all        stored@hot        stored@hot        stored@remote     stored@remote     stored@remote

add        UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        refused@hot       refused@hot       refused@warm      refused@remote    refused@remote
warm       refused@warm      refused@warm      refused@cold      refused@remote    refused@remote
cold       refused@cold      refused@cold      refused@hot       refused@remote    refused@remote
all        refused@hot       refused@hot       refused@remote    refused@remote    refused@remote

replace    UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        stored@hot        stored@warm       stored@warm       stored@warm       stored@warm
warm       stored@hot        stored@hot        stored@hot        stored@hot        stored@hot
cold       stored@hot        stored@hot        stored@hot        stored@hot        stored@hot
all        stored@hot        stored@hot        stored@remote     stored@remote     stored@remote

cas        UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        stored@hot        stored@warm       stored@warm       stored@warm       stored@warm
warm       stored@hot        stored@hot        stored@hot        stored@hot        stored@hot
cold       stored@hot        stored@hot        stored@hot        stored@hot        stored@hot
all        stored@hot        stored@hot        stored@remote     stored@remote     stored@remote

delete     UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        deleted           deleted           deleted           deleted           deleted
warm       deleted           deleted           deleted           deleted           deleted
cold       deleted           deleted           deleted           deleted           deleted
all        deleted           deleted           deleted           deleted           deleted

incr       UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        6@hot             6@warm            6@warm            6@warm            6@warm
warm       6@hot             6@hot             6@hot             6@hot             6@hot
cold       6@hot             6@hot             6@hot             6@hot             6@hot
all        6@hot             6@hot             6@remote          6@remote          6@remote

touch      UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        touched@hot       touched@hot       touched@warm      touched@remote    touched@remote
warm       touched@warm      touched@warm      touched@cold      touched@remote    touched@remote
cold       touched@cold      touched@cold      touched@hot       touched@remote    touched@remote
all        touched@hot       touched@hot       touched@remote    touched@remote    touched@remote

peek       UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        seen@hot          seen@hot          seen@warm         seen@remote       seen@remote
warm       seen@warm         seen@warm         seen@cold         seen@remote       seen@remote
cold       seen@cold         seen@cold         seen@hot          seen@remote       seen@remote
all        seen@hot          seen@hot          seen@remote       seen@remote       seen@remote

scan       UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        listed@hot        listed@hot        listed@warm       listed@remote     listed@remote
warm       listed@warm       listed@warm       listed@cold       listed@remote     listed@remote
cold       listed@cold       listed@cold       listed@hot        listed@remote     listed@remote
all        listed@hot        listed@hot        listed@remote     listed@remote     listed@remote

clear      UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        cleared-1         cleared-1         cleared-1         cleared-0         cleared-0
warm       cleared-1         cleared-1         cleared-1         cleared-1         cleared-1
cold       cleared-1         cleared-1         cleared-1         cleared-1         cleared-1
all        cleared-1         cleared-1         cleared-0         cleared-0         cleared-0

promote    UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        5@hot             5@hot             5@warm            5@remote          5@remote
warm       5@hot             5@hot             5@hot             5@hot             5@hot
cold       5@hot             5@hot             5@hot             5@hot             5@hot
all        5@hot             5@hot             5@remote          5@remote          5@remote

demote     UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        5@warm            5@hot             5@cold            5@remote          5@remote
warm       5@cold            5@warm            5@cold            5@hot             5@hot
cold       miss              miss              5@remote          5@remote          5@remote
all        5@warm            5@warm            5@remote          5@remote          5@remote

hand-off   UP                DRAINING          DRAINED           DOWN              RECOVERING
hot        5@hot             5@warm            5@warm            5@warm            5@warm
warm       5@warm            5@cold            5@cold            5@hot             5@hot
cold       5@cold            5@hot             5@hot             5@hot             5@hot
all        5@hot             5@hot             5@remote          5@remote          5@remote
"""
# The same on a node whose entries have no replicas, and the states that it reaches by itself before
# any map shows them: a cold tier that takes no writes, and no tier left.
ALONE = """
            cold/READ-ONLY  hot/DRAINED     warm/DRAINED    cold/DRAINED    all/DRAINED     hot/DOWN        warm/DOWN       cold/DOWN       all/DOWN        all/EMERGENCY
get         5@cold          5@warm          5@cold          miss            miss            miss            miss            miss            miss            miss
set         stored@hot      stored@warm     stored@hot      stored@hot      not-stored      stored@warm     stored@hot      stored@hot      not-stored      not-stored
set-below   not-stored      stored@warm     stored@cold     not-stored      not-stored      stored@warm     stored@cold     not-stored      not-stored      not-stored
add         refused@cold    refused@warm    refused@cold    stored@hot      not-stored      stored@warm     stored@hot      stored@hot      not-stored      not-stored
replace     stored@hot      stored@warm     stored@hot      refused         refused         refused         refused         refused         refused         refused
cas         stored@hot      stored@warm     stored@hot      refused         refused         refused         refused         refused         refused         refused
delete      deleted         deleted         deleted         absent          absent          absent          absent          absent          absent          absent
incr        6@hot           6@warm          6@hot           absent          absent          absent          absent          absent          absent          absent
touch       touched@cold    touched@warm    touched@cold    absent          absent          absent          absent          absent          absent          absent
peek        seen@cold       seen@warm       seen@cold       absent          absent          absent          absent          absent          absent          absent
scan        listed@cold     listed@warm     listed@cold     unlisted      unlisted      unlisted      unlisted      unlisted      unlisted      unlisted
clear       cleared-1       cleared-1       cleared-1       cleared-0       cleared-0       cleared-0       cleared-1       cleared-1       cleared-0       cleared-0
promote     5@hot           5@warm          5@hot           miss            miss            miss            miss            miss            miss            miss
demote      5@cold          5@cold          5@cold          miss            miss            miss            miss            miss            miss            miss
hand-off    5@cold          5@warm          5@cold          miss            miss            miss            miss            miss            miss            miss
"""  # noqa: E501 (a table)


def own_table(text: str) -> dict[tuple[str, str, str], str]:
    """Parse like `table`, but with one column for each state."""
    head, *lines = [line.split() for line in text.strip().splitlines()]
    states = [tuple(state.split("/")) for state in head]
    return {
        (verb, row, column): cell
        for verb, *cells in lines
        for (row, column), cell in zip(states, cells, strict=True)
    }


def table(text: str) -> dict[tuple[str, str, str], str]:
    """Parse a table into a mapping from (verb, row, column) to the cell."""
    cells: dict[tuple[str, str, str], str] = {}
    verb = ""
    for line in text.strip().splitlines():
        words = line.split()
        if not words:
            continue
        if words[1:] == list(COLUMNS):
            verb = words[0]
            continue
        for column, cell in zip(COLUMNS, words[1:], strict=True):
            cells[verb, words[0], column] = cell
    return cells


CELLS = table(TABLES)
ALONE_CELLS = own_table(ALONE)
