"""Sends the same random requests to a real etcd and to kvorum, and compares the results."""
