"""The node's APIs, one package each. ``backend`` and ``http`` contain what they share."""
