"""Updates one object from many HTTP clients, to check that optimistic locking loses no update.

It also checks that no revision repeats.

  python tests/support/fuzz/writers.py [--writers 100] [--seconds 60]
"""

import argparse
import asyncio
import json
import random
import time

import aiohttp

from tests.support.fuzz.server import served

MAPS = "/api/v1/namespaces/default/configmaps"
MAX_BACKOFF_SECONDS = 1.0
"""The longest time that a writer waits after a conflict."""
HEADERS = {"Authorization": "Bearer admin-token", "Content-Type": "application/json"}


class Tally:
    """The results of the writers, and the events that a watcher received."""

    def __init__(self):
        self.wins = self.losses = 0
        self.versions = []
        self.seen = []


async def write(session, tally, should_stop):
    """Increment the counter with read-modify-write cycles until `should_stop` returns true."""
    while not should_stop():
        async with session.get(f"{MAPS}/counter") as response:
            tree = await response.json()
        tree["data"]["n"] = str(int(tree["data"]["n"]) + 1)
        async with session.put(f"{MAPS}/counter", data=json.dumps(tree)) as response:
            body = await response.json()
            if response.status == 409:
                tally.losses += 1
                # Back off as real clients do. Otherwise, nearly every write would conflict.
                await asyncio.sleep(random.uniform(0, MAX_BACKOFF_SECONDS))
                continue
            assert response.status == 200, body
        tally.wins += 1
        tally.versions.append(int(body["metadata"]["resourceVersion"]))


async def follow(session, tally, version):
    """Record the revision and the counter value of every watch event."""
    query = {"watch": "1", "fieldSelector": "metadata.name=counter", "resourceVersion": version}
    async with session.get(MAPS, params=query) as response:
        async for line in response.content:
            tree = json.loads(line)["object"]
            tally.seen.append((int(tree["metadata"]["resourceVersion"]), int(tree["data"]["n"])))


async def count(port, *, writers, seconds, least=0):
    """Run the writers for `seconds`, and then until there are `least` updates and as many conflicts.

    Raises:
        AssertionError: An update was lost, or the watcher missed an event.
    """
    tally = Tally()
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(
        f"http://127.0.0.1:{port}", headers=HEADERS, connector=connector
    ) as session:
        body = json.dumps({"metadata": {"name": "counter"}, "data": {"n": "0"}})
        async with session.post(MAPS, data=body) as response:
            version = (await response.json())["metadata"]["resourceVersion"]
        watcher = asyncio.create_task(follow(session, tally, version))
        until = time.monotonic() + seconds

        def ended():
            return time.monotonic() >= until and min(tally.wins, tally.losses) >= least

        await asyncio.gather(*(write(session, tally, ended) for _ in range(writers)))
        async with session.get(f"{MAPS}/counter") as response:
            total = int((await response.json())["data"]["n"])
        async with asyncio.timeout(20):
            while len(tally.seen) < tally.wins and not watcher.done():
                await asyncio.sleep(0.01)
        watcher.cancel()
        await asyncio.gather(watcher, return_exceptions=True)
    assert total == tally.wins, f"{tally.wins} updates were acknowledged, but the counter is {total}"
    assert len(set(tally.versions)) == tally.wins, "two updates got the same revision"
    expected = [(version, number + 1) for number, version in enumerate(sorted(tally.versions))]
    assert tally.seen == expected, "the watch events do not match the acknowledged updates"
    return tally


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--writers", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=60)
    options = parser.parse_args()
    with served() as api:
        tally = asyncio.run(count(api.port, writers=options.writers, seconds=options.seconds))
    print(
        f"{tally.wins} updates, {tally.losses} conflicts, none lost; "
        f"{len(tally.seen)} events, each once and in order"
    )


if __name__ == "__main__":
    main()
