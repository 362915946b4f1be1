"""What the pages, help texts, docstrings and error messages say is true."""
