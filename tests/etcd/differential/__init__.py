"""Sends the same random requests to a real etcd and to kvorum, and compares the results.

It compares responses, errors, revisions and watch events, apart from the differences in
``tolerated.py``. Lease expiry, auth and concurrent requests are not compared.
"""
