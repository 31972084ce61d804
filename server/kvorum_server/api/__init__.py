"""The node's APIs, one package each. ``backend`` and ``http`` contain their shared code."""
