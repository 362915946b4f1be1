"""`tiercluster gameday`: break something on purpose and check every promise."""
