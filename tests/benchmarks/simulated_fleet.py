"""Runs a real server with simulated nodes in a separate network namespace, for fleet.py and churn.py."""

import asyncio
import gc
import os
import subprocess
import sys
import tempfile
import time
from contextlib import aclosing, suppress
from pathlib import Path
from types import SimpleNamespace

import psutil
import uvloop

from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.errors import StatusError
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.client import kubeconfig
from edgekube.client.base import Unreachable
from edgekube.client.https import HttpsTransport
from edgekube.client.typed import Client
from edgekube.host.network import netns
from edgekube.lib.process import open_files
from edgekube.server.controllers.nodes.health import is_node_ready
from tests.benchmarks import method, simulated_nodes
from tests.benchmarks.sandboxed_cluster import cpu_seconds, memory_mib, wait_for_service_account
from tests.support import waiting

ADDRESS = "192.0.2.1"
BROKER_PORT = 8883


class Server:
    """The `edgekube server` process, with its data and its log in `folder`."""

    def __init__(self, folder):
        self.folder = folder
        self.process = None

    def start(self):
        command = [*method.EDGEKUBE, "server", "--data-dir", self.folder, "--advertise", ADDRESS]
        with (self.folder / "log").open("ab") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def stop(self):
        self.process.terminate()
        self.process.wait(120)

    def memory_mib(self, field):
        return memory_mib(self.process.pid, field)

    def counters(self):
        process = psutil.Process(self.process.pid)
        return {
            "seconds": time.monotonic(),
            "cpu": cpu_seconds(process.pid),
            "disk": process.io_counters().write_bytes,
            "broker": sum(cpu_seconds(child.pid) for child in process.children()),
            "traffic": simulated_nodes.traffic.total(),
        }

    def since(self, before):
        """Return how much each counter has increased since `counters` returned `before`."""
        return SimpleNamespace(**{name: now - before[name] for name, now in self.counters().items()})


class Fleet:
    """A server, an API client and the simulated nodes, which connect when `join` is called."""

    def __init__(self, server, client, node_count):
        self.server = server
        self.client = client
        self.nodes = [
            simulated_nodes.SimulatedNode(number, server.folder / "tls", BROKER_PORT)
            for number in range(node_count)
        ]
        self._tasks = []

    async def settled(self):
        await until(lambda: all(node.is_settled for node in self.nodes))

    async def node_objects(self):
        return (await self.client.list(core.NODES)).items

    async def join(self):
        """Register and connect all nodes, and wait until they are Ready."""
        for node in self.nodes:
            meta = {"name": node.name, "annotations": {KEY_ANNOTATION: node.key}}
            await self.client.post(core.NODES, Key("", ""), "", {"metadata": meta})

        async def are_admitted():
            for node, stored in zip(self.nodes, await self.node_objects(), strict=True):
                node.pod_cidr = stored.spec.pod_cidr
            listed = self.nodes[-1].name in (self.server.folder / "mosquitto/acl").read_text()
            return listed and all(node.pod_cidr for node in self.nodes)

        async def are_ready():
            return all(is_node_ready(node) and not node.spec.taints for node in await self.node_objects())

        await until(are_admitted)
        await asyncio.sleep(0.5)  # Give Mosquitto time to reload its files.
        self._tasks = [asyncio.create_task(node.run()) for node in self.nodes]
        await self.settled()
        await until(are_ready)

    async def aclose(self):
        """Stop the nodes. They would log a failure for each loop that asyncio cancels at its exit."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


async def until(condition):
    """Poll a plain or async function until it returns a true value. API errors count as false."""

    async def check():
        with suppress(StatusError, Unreachable):
            found = condition()
            return await found if asyncio.iscoroutine(found) else found
        return False

    await waiting.until(check, seconds=900, interval=0.25)


def deployment(name, replicas):
    """Return the manifest of a Deployment whose pods have the label `app=NAME`."""
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": "web:1"}]}}
    spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
    return {"metadata": {"name": name}, "spec": spec}


def measure_fleet(node_count, scenario):
    """Start a server, and return the result of the async function `scenario`, which receives a `Fleet`.

    This moves the calling process into a new network namespace.
    """

    async def run(server):
        log = server.folder / "log"
        await until(lambda: "serving" in log.read_text() or server.process.poll() is not None)
        async with HttpsTransport(kubeconfig.load((server.folder / "admin.kubeconfig",))) as transport:
            client = Client(transport)
            await wait_for_service_account(client)
            async with aclosing(Fleet(server, client, node_count)) as fleet:
                return await scenario(fleet)

    namespace = Path(f"/run/netns/ekb-{os.getpid()}")
    netns.create(namespace)
    netns.enter(namespace)
    netns.remove(namespace)  # The namespace now exists until its last process exits.
    setup = f"link set lo up\naddress add {ADDRESS}/32 dev lo\n"
    subprocess.run(["ip", "-batch", "-"], input=setup, text=True, check=True)
    with tempfile.TemporaryDirectory(prefix="ekb-", dir="/var/tmp") as folder:
        server = Server(Path(folder))
        server.start()
        try:
            open_files.raise_limit()
            # The simulated nodes share the processor with the server, so they should use little of it.
            gc.set_threshold(100_000, 50, 100)
            simulated_nodes.patch_node_link()
            return uvloop.run(run(server))
        except BaseException:
            print(*(server.folder / "log").read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
            raise
        finally:
            server.stop()
