"""Request bodies, callers, origin checks and limits, which the APIs over HTTP/1.1 share."""
