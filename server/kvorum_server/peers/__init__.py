"""The streams between nodes: dialling, the handshake, and the encoding of messages."""
