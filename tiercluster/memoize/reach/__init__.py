"""Finds and hashes the user's code and variables that a function refers to: its reach.

These terms are used throughout the package:

definition    a function, class or module
walk          the search that starts at a function, and finds its reach
label         the unique name of a definition or variable in a key, such as "global shop.RATES"
use           one place where code accesses a variable, such as ``config.rates[year]``
lookup chain  the attributes and items that a use takes from its variable: ``.rates[year]``
guard         a quick check that something is unchanged, which saves hashing it at each call
large package a package of the user's that takes too long to walk, and is hashed by its files

The result, and how it is found:

reach              `Reach` and `reach_of`; start here
findings           the parts of a `Reach`
tracking           the decorator's options that decide what a reach includes
walk/              the search from a function to everything that it refers to
own_changes        variables that a cached function changes itself
messages           the hidden inputs: what the code reads, but a reach cannot include

Values:

variables          access to globals and closure variables
variable_hasher    the hash of one variable's value
guards             quick checks that a value has not changed since it was hashed
declarations       `constant`, which exempts a value from those checks
selections         the part of a variable that ``settings.model`` or ``rates[0]`` reads
indexed_variables  the same for ``documents[number]``, where the key is an argument
global_settings    the settings of libraries that can change a result
library_choices    the readers of those that choose a language, a time zone or a model
extension_modules  the user's own compiled modules
identities         which arguments are the very objects that variables hold
locations          whether the name of the checkout or the working directory matters
lookups            which lookups can be repeated without running code

Code:

uses               whether code reads a variable or changes it
members            which members of a class are part of the key
trackers           methods that only do bookkeeping, such as those of a rate limiter
lazy_loads         variables that are loaded on first use
text_conversions   whether code may turn a table into text
random_draws       draws from the global random generators
string_references  the globals that SQL queries and formulas refer to
monkey_patches     the user's monkey patches in the classes of libraries
class_versions     notices quickly that such a class has changed
docstrings         the definitions whose docstrings a library may read
imports            imports inside functions
packages           packages that are too large to analyze function by function
summaries          cheap hashes of the variables in those packages
"""
