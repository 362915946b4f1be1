"""The shapes of arrays and tables: a module for each library, imported when its types are met."""
