"""The key of a call.

function_keys   the key and the tags, for each kind of the ``key`` option
default_keys    the key that covers arguments, code, variables and files
arguments       the arguments by parameter, without the ignored ones
trust           whether a stored trace may be checked, and whether it holds
advisories      libraries and secrets, whose change is only reported
"""
