"""Results that travel: `export_archive`, `import_archive`, and the file between them."""
