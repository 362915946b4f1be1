"""The fixtures that users get for their own tests."""
