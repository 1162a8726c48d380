"""asyncio on green threads."""
