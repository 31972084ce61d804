"""A service that counts under a lock until its standard input closes. Any error ends it."""

import select
import sys

import kvorum


def main():
    with kvorum.Client(namespace="billing", timeout=60) as kv:
        count = 0
        while not select.select([sys.stdin], [], [], 0.02)[0]:
            with kv.lock("invoices", ttl=60):
                count += 1
                assert kv.counter("invoices").add(1) == count
                kv.put(f"invoice/{count}", "sent")
            if count == 1:
                print("started", flush=True)
        assert kv.count(prefix="invoice/") == count
        print(count)


if __name__ == "__main__":
    main()
