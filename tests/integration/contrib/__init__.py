"""The adapters for frameworks, and the frameworks' own tests."""
