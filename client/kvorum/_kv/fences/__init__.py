"""Fences, which make a write apply only while a lock or a claim is still held."""
