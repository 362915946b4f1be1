"""Credentials, rights, and what others can see."""
