"""Codecs, and the wrappers that apply them to the client, transactions, watches and views."""
