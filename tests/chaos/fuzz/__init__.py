"""Fuzzers for everything that parses untrusted bytes."""
