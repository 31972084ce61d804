"""``kvorum-server install``: sets up a node as a systemd service, from its node file.

``systemd/`` has the units and the other templates. ``deploy/systemd`` links to them.
"""
