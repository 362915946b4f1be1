"""Fingerprints: hashes of values that are the same in every process.

These terms are used throughout the package:

description  nested lists of primitive values that stand for a value, and that are then hashed
state        an object's attributes and other contents, from which its description is made
record       an object that holds only plain data, such as a dataclass or a named tuple
connection   a library's object that leads outside the process, as by a socket or a file
cache entry  what an object caches in itself: a cached property, or an item of a memo dict
fill         a cache entry that a cached function has added, and that keys therefore leave out

fingerprints       the walk through a value; start here
labels             unique names for the functions and classes in a value
columns            hashing many values of one class at once
set_order          an order for the members of a set that is the same in every process
states, models     what an object consists of: the general rule, and its exceptions
callables          how to identify functions, and the objects that decorators wrap them in
type_hints         what a type hint consists of
bookkeeping        the attributes of libraries' objects that are left out
clients, secrets   which settings of an API client are hashed, and which credentials are not
stand_ins          clients and cached functions, which name a value to hash in their place
constants          the values that were declared not to change
iterators          keeps a ``hash_by`` rule from using up an iterator
references         the files and environment variables that an object names
cache_attributes   which attributes of an object are its internal caches
changes            whether a function has mutated a value, or has only filled those caches
"""
