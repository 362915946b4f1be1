"""Who fills the cache, and who reads it: figures by namespace, hot keys and large keys."""
