"""What the APIs over HTTP/1.1 share: request bodies, callers, origin checks and limits."""
