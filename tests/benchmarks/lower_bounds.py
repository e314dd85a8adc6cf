"""Measures lower bounds for the results of fleet.py.

It measures the API writes for a pod without any controllers, and the disk syncs without a database.

  python tests/benchmarks/lower_bounds.py
"""

import asyncio
import gc
import os
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace

import psutil
import uvloop

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.schema import Schemas
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.bootstrap import BootstrapConfig, bootstrap
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.client.typed import Client
from edgekube.store.sqlite.store import SqliteStore
from tests.benchmarks.simulated_nodes import SimulatedNode

WORKERS = 64
PODS_PER_WORKER = 20
SYNCED_BYTES = {"50 bytes": (50, 50, 50, 100), "whole pods": (50, 2400, 2600, 4400 + 4480)}
"""The sizes of the synced writes when a pod is replaced.

The first three writes remove, create and bind a pod. Its status is written with the fourth, which marks a pod
as deleted.
"""


async def start_pods(client):
    board = SimpleNamespace(started=0, pod_cidr="10.244.0.0/24", address="10.9.0.1")
    new = core_v1.Pod(
        metadata=meta_v1.ObjectMeta(generate_name="web-", namespace="default", labels={"app": "web"}),
        spec=core_v1.PodSpec(containers=(core_v1.Container(name="main", image="web:1"),)),
    )
    for _ in range(PODS_PER_WORKER):
        key = key_of(await client.create(core.PODS, new))
        await client.post(
            core.PODS, key, "binding", {"metadata": {"name": key.name}, "target": {"name": "n"}}
        )
        await client.patch(core.PODS, key, {"status": SimulatedNode.status(board, new)}, subresource="status")


async def writes(folder):
    store = SqliteStore(folder / "state.db")
    server = ApiServer(store, Schemas.load(), ApiServerConfig())
    client = Client(server.local(User("bench", (MASTERS,))))
    async with asyncio.TaskGroup() as group:
        serving = group.create_task(server.run())
        await server.ready.wait()
        await bootstrap(client, BootstrapConfig(address="192.0.2.1"))
        await client.post(core.SERVICE_ACCOUNTS, Key("default", ""), "", {"metadata": {"name": "default"}})
        await start_pods(client)
        before = time.process_time()
        await asyncio.gather(*(start_pods(client) for _ in range(WORKERS)))
        print(
            f"create, bind, status: {(time.process_time() - before) / WORKERS / PODS_PER_WORKER * 1000:.2f} "
            "ms of CPU a pod"
        )
        serving.cancel()
    await store.close()


def syncs(folder):
    for name, sizes in SYNCED_BYTES.items():
        before = psutil.Process().io_counters().write_bytes
        with (folder / name).open("wb", buffering=0) as file:
            for size in sizes * 100:
                file.write(bytes(size))
                os.fdatasync(file)
        written = psutil.Process().io_counters().write_bytes - before
        print(f"100 pods replaced, {name} appended to a file: {written / 1e6:.2f} MB")


if __name__ == "__main__":
    gc.disable()
    with tempfile.TemporaryDirectory(prefix="ekb-", dir="/var/tmp") as directory:
        uvloop.run(writes(Path(directory)))
        syncs(Path(directory))
