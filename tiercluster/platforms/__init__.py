"""All that differs between Linux and macOS. No other package asks which system it runs on.

This file imports nothing, so that the disk process loads only the modules that it uses. See
docs/decisions/0090-platforms.md.
"""
