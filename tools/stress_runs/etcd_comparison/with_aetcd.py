"""Uses the server at the first argument with the Python client aetcd. It prints no revision or id."""

import asyncio
import sys

import aetcd


async def refused(call):
    try:
        print("not refused:", await call)
    except aetcd.ClientError as error:
        print(type(error).__name__, error)


async def main(host, port):
    async with aetcd.Client(host, int(port)) as client:
        watches = [await client.watch_prefix(b"/app/", prev_kv=True) for _ in range(100)]
        await client.put(b"/app/a", b"1")
        print((await client.put(b"/app/a", b"\xff", prev_kv=True)).prev_kv.value)
        await client.put(b"/app/b", b"2")
        print([(one.key, one.value, one.version) for one in await client.get_prefix(b"/app/")])
        print([one.key for one in await client.get_all(sort_order="descend", keys_only=True)])
        print(await client.get(b"none"), [await client.replace(b"/app/b", b"2", b"3") for _ in range(2)])
        make = client.transactions
        compares = [make.version(b"/app/a") == 2, make.create(b"/app/c") == 0]
        print((await client.transaction(compares, [make.put(b"/app/c", b"4"), make.get(b"/app/c")], []))[0])
        await refused(client.transaction([], [make.put(b"twice", b""), make.put(b"twice", b"")], []))
        lease = await client.lease(600)
        await client.put(b"/app/leased", b"5", lease=lease)
        print(await lease.granted_ttl(), list(await lease.keys()), (await lease.refresh()).TTL)
        await lease.revoke()
        await refused(client.put(b"/app/leased", b"6", lease=lease))
        print((await client.delete_prefix(b"/app/")).deleted)
        seen = set()
        for watch in watches:
            stream = aiter(watch)
            events = [await anext(stream) for _ in range(10)]
            seen.add(str([(e.kind, e.kv.key, e.kv.value, e.prev_kv and e.prev_kv.value) for e in events]))
            await watch.cancel()
        print(*seen)
        async with client.lock(b"mutex") as lock:
            print(await lock.is_acquired(), await client.lock(b"mutex").acquire(timeout=1))
        print(len([member async for member in client.members()]), (await client.status()).leader is not None)
    print("done")


asyncio.run(main(*sys.argv[1].split(":")))
