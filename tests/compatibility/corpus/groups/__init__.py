"""The functions of the corpus. The libraries of one module are imported together."""
