"""The listener and what all connections share: TLS, protocol detection, frames and limits."""
