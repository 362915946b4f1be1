"""The public calls as procedures (generators without I/O), shared by threads and asyncio."""
