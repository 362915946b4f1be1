"""Export and import of cached values: `export_archive`, `import_archive`, and their file format."""
