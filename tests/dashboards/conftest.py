"""Dashboards on an API server in this process, and Nodes that say what a test wants."""

import asyncio
import json
import time

import pytest

from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from edgekube.app.dashboards import Dashboards
from edgekube.control.clock import format_time
from edgekube.control.informer import Informers
from edgekube.lib.aio import drop


async def until(check, seconds=60):
    async with asyncio.timeout(seconds):
        while not (found := check()):
            await asyncio.sleep(0.02)
    return found


def summary(*, cpu=1.0, memory=1 << 29, disk=40, received=0, **sensors):
    node = {
        "cpu": {"usageNanoCores": int(cpu * 1e9)}, "memory": {"workingSetBytes": memory}, "board": sensors,
        "fs": {"usedBytes": disk, "capacityBytes": 100}, "network": {"rxBytes": received, "txBytes": 0},
    }  # fmt: skip
    return json.dumps({"node": node}).encode()


class Fleet:
    def __init__(self, api, client):
        self.client, self.informers = client, Informers(client)
        self.dashboards = Dashboards(api, self.informers)
        self.boards = self.dashboards.controller.boards

    async def add(self, name, *, place="", model="raspberry-pi-4-model-b-rev-1.5", annotations=None, **state):
        labels = {"edgekube.io/model": model, "topology.kubernetes.io/zone": place}
        meta = {"name": name, "labels": labels, "annotations": annotations or {}}
        await self.client.post(NODES, Key("", ""), "", {"metadata": meta, "status": self._status(**state)})

    async def report(self, name, **state):
        await self.client.patch(NODES, Key("", name), {"status": self._status(**state)}, subresource="status")

    def measure(self, name, **figures):
        self.dashboards.controller.observe_summary(name, summary(**figures))

    @staticmethod
    def _status(*, ready="True", reason="", boot="first", ago=0, **true):
        since = {"lastTransitionTime": format_time(time.time() - ago)}
        conditions = [
            {"type": kind, "status": "True", "message": text, **since} for kind, text in true.items()
        ]
        return {
            "conditions": [{"type": "Ready", "status": ready, "reason": reason, **since}, *conditions],
            "capacity": {"cpu": "4", "memory": "2Gi"}, "nodeInfo": {"bootID": boot, "kubeletVersion": "v1.37.0"},
        }  # fmt: skip


@pytest.fixture
async def background():
    """Start a coroutine that runs until the test ends."""
    tasks = []

    def start(coroutine):
        tasks.append(asyncio.create_task(coroutine))
        return tasks[-1]

    yield start
    await drop(*tasks)


@pytest.fixture
async def fleet(api_server, api_client, background):
    made = Fleet(api_server, api_client)
    background(made.informers.run())
    background(made.dashboards.run())
    await made.boards.synced.wait()
    return made
