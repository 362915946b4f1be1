"""The user's code and variables that a function can get to by name.

reach         the walk from a function to all of them; start here
variables     the fingerprint of one variable, and the test of whether it still holds
declarations  `constant`, which spares a value that test
uses          whether code reads a variable or changes it
tallies       methods that only do bookkeeping, such as those of a rate limiter
loads         variables that are loaded on first use
draws         draws from the global random generators
selections    what ``settings.model`` or ``rates[0]`` reads of a variable
choices       the same for ``documents[number]``, where an argument is the key
members       which members of a class are part of the key
texts         the globals that queries and formulas name
imports       imports inside functions
packages      packages that are too large to follow
summaries     what the variables of those packages hold
"""
