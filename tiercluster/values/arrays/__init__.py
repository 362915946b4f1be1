"""Serialization of arrays and tables: a module for each library, imported on first use.

Each module defines ``SHAPES``, which maps the library's classes to up to four functions:

- ``_encode_*`` takes an object apart into *components*: simpler values that can be stored.
- ``_decode_*`` rebuilds the object. Anyone who can write to the cache may have forged the
  components, so it validates them before the library's native code sees them.
- ``_*_key`` returns the values that are hashed when the object is part of a cache key.
- ``_reduce_*`` is called when the object is about to be pickled.

Encoders repeat the decoders' validation, so that a value which could never be read back is refused
when it is written.
"""
