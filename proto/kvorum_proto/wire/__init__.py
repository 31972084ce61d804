"""Formats that clients and nodes share: framing, backup files, key tokens and transaction ids."""
