"""The key of a call.

These terms are used throughout the package, besides those of `inputs`:

- A function's *reachable code* (`Reach`) is the user's code and variables that it refers to by
  name, directly or indirectly.
- A key's *group* is its start, which depends only on the function's name and arguments. Its
  *version* is the hash of the reachable code and of the options.
- The *variants* of a call are its results for different states of the inputs in their traces.
- A *loader* is a memoized function, or one that fills a variable on first use.

function_keys     the key and the tags, for each kind of the ``key`` option
default_keys      assembles the key that covers arguments, code, variables and files
argument_hashes   that key's hashes of the arguments
code_hashes       its hashes of code and variables
library_inputs    its hashes of libraries' settings, and of the code that only libraries use
external_inputs   its hashes of files, and of what ``depends_on`` lists
key_settings      the options that these share
call              one call, with everything that its key is made of
errors            why a call has no key, or why its result is not stored
call_strings      the strings in a call that may name files
loaders           the files behind the values that the program keeps in memory
stale_memos       whether such a value is outdated
other_caches      the user's functions that another library caches
project_options   the options that a client gives to all its functions
templates         the keys and tags that are written like "user:{id}"
arguments         the arguments by parameter, without the ignored ones
trust             signs and checks the inputs that are recorded with a result
unsigned_traces   which of those inputs may be checked without a trusted signature
revision_keys     the code in a key, and the key that the same call had with earlier code
dependencies      the versions of the code in a trace, and the upgrades that were kept
library_versions  the versions of the libraries that a call uses, and of those that they require
"""
