"""Atomic transfers between accounts that may be in different partitions."""

import asyncio
import uuid

from kvorum import AsyncClient, OutOfBounds


async def transfer(kv, transfer_id, source, target, amount):
    """Move `amount` between two accounts. Return False if `source` has too little.

    If an error `is_temporary`, call it again with the same `transfer_id`: a transfer is applied at
    most once, even after `UnknownOutcome`.
    """
    if amount <= 0:
        raise ValueError(f"amount is {amount}; it must be positive")

    async def move(t):
        if await t.get(f"transfer/{transfer_id}") is None:
            t.increment(f"account/{source}", by=-amount, minimum=0)
            t.increment(f"account/{target}", by=amount)
            t.put(f"transfer/{transfer_id}", f"{amount} from {source} to {target}")

    try:
        await kv.run_transaction(move)
    except OutOfBounds:
        return False
    return True


async def balances(kv):
    """Return the balance of every account, consistent across partitions."""

    async def read(t):
        return {
            item.key.decode().removeprefix("account/"): int(item.value)
            async for item in t.scan(prefix="account/")
        }

    return await kv.run_transaction(read)


async def main():
    async with AsyncClient(namespace="bank-example") as kv:
        await kv.put_many({"account/ann": "100", "account/bob": "0"})
        await transfer(kv, uuid.uuid4(), "ann", "bob", 30)
        print(await balances(kv))


if __name__ == "__main__":
    asyncio.run(main())
