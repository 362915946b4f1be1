"""The key of a call.

function_keys     the key and the tags, for each kind of the ``key`` option
default_keys      the key that covers arguments, code, variables and files
templates         the keys and tags that are written like "user:{id}"
arguments         the arguments by parameter, without the ignored ones
trust             signs and checks the inputs that are recorded with a result
unsigned_traces   which of those inputs may be checked without a trusted signature
advisories        libraries and secrets, whose change is only reported
"""
