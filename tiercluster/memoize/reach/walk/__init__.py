"""The search from a function to all of the user's code and variables that it refers to.

Each module uses only those below it.

walk            the main loop; start here
functions       the parts of a function: its code, closure, defaults and attributes
classes         the parts of a class
large_packages  a cheaper search through packages that are too large to analyze
local_imports   import statements inside functions
queries         the globals that a function names in SQL queries and formulas
introspection   docstrings and annotations, which matter only if some code reads them
references      what one use of a variable, such as ``config.RATE``, adds to the key
partial_reads   variables of which the code reads only some items or attributes
variables       hashes one variable, and queues the code in its value
change_checks   chooses how to detect a later change of a variable
state           the queue and the other state that all of these share
"""
