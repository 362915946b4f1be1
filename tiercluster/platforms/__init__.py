"""All that differs between Linux, macOS and Windows. No other package asks for the system.

This file imports nothing, so that the disk process loads only the modules that it uses. See
docs/design/structure.md#platforms.
"""
