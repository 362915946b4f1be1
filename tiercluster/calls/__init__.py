"""The public calls as scripts of requests, the same for threads and asyncio."""
