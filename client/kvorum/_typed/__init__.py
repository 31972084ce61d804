"""Values as application objects: codecs, and typed wrappers of the client, watches and views."""
