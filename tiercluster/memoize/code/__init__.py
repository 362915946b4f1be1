"""Facts about code, without running it.

bytecode       what a code object does, and which variables it uses; start here
instructions   its instructions, in a form that is alike in all versions of Python
variable_uses  what it does with one variable
definitions    the source of a module, split into the statements that bind each name
strings        its strings and f-strings
digests        its hash
forwarding     whether a decorator's wrapper shifts the arguments
file_names     which strings may name files
flows          whether a value only goes into messages and pauses
folder_names   whether code reads the name of a folder
path_uses      which strings are only the start of a path
libraries      the version of an installed library
memo_tables    whether a dict only remembers what was computed
origins        whether code is the user's or a library's
projects       the project that a script belongs to
pythons        the versions of Python that we can analyze
lazy_imports   what a ``lazy import`` of Python 3.15 refers to, without importing it
writes         what a function writes to, and whether it checks first
"""
