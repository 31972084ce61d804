"""The asyncio shell of a node: startup, timers, log syncs and shutdown."""
