"""Measures how long it takes until many pods that are created at once are all running.

Run it as root with `python tests/benchmarks/burst.py [pods]`. The benchmark only prints its results.
"""

import asyncio
import sys
import time

from edgekube.api.kinds import core_v1 as core
from tests.benchmarks.sandboxed_cluster import (
    cluster,
    connected,
    delete_pods,
    load_summary,
    percentiles,
    pod,
    wait_for_service_account,
)


async def measure(options, pods):
    async with connected(options) as (client, watcher):
        await wait_for_service_account(client)
        await client.create(core.PODS, pod("warm"))
        await watcher.when("warm", "Running")
        names = [f"burst-{number}" for number in range(pods)]
        start = time.perf_counter()
        await asyncio.gather(*(client.create(core.PODS, pod(name)) for name in names))
        running = [await watcher.when(name, "Running") - start for name in names]
        print(f"{pods} pods at once, {load_summary()}")
        print(f"all Running after {max(running):.2f} s; per pod {percentiles(running)}")
        start = time.perf_counter()
        await delete_pods(client, watcher, names)
        print(f"all gone after    {time.perf_counter() - start:.2f} s")


if __name__ == "__main__":
    with cluster() as options:
        asyncio.run(measure(options, int(sys.argv[1]) if len(sys.argv) > 1 else 20))
