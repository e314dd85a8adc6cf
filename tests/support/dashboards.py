"""Fixtures that run the dashboards against an in-process API server with simulated Nodes."""

import asyncio
import contextlib
import json
import subprocess
import time
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from edgekube.api.errors import AlreadyExists
from edgekube.api.kinds.apps_v1 import DEPLOYMENTS
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS
from edgekube.api.kinds.rbac_v1 import ROLE_BINDINGS
from edgekube.api.resource import Key
from edgekube.apiserver.base.user import AUTHENTICATED, MASTERS, User
from edgekube.apiserver.server import ApiServerConfig
from edgekube.cli import main
from edgekube.client.control.informer import Informers
from edgekube.config.listeners import listening_sockets
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.clock import format_time
from edgekube.lib.problems import Problems
from edgekube.server.app.config import tls_context
from edgekube.server.app.dashboards.leader import Dashboards
from edgekube.server.controllers.volumes.local_volumes.state import copy_on
from edgekube.server.health.history_file import HistoryFile
from edgekube.server.health.servers import ServerChecks
from edgekube.server.security import credentials
from tests.support import waiting
from tests.support.ports import free_port

until = partial(waiting.until, seconds=60, interval=0.02)


def summary(*, cpu=1.0, memory=1 << 29, disk=40, received=0, **sensors):
    """Return a node's stats summary as JSON bytes. Extra arguments are board sensor readings."""
    node = {
        "cpu": {"usageNanoCores": int(cpu * 1e9)},
        "memory": {"workingSetBytes": memory},
        "board": sensors,
        "fs": {"usedBytes": disk, "capacityBytes": 100},
        "network": {"rxBytes": received, "txBytes": 0},
        "today": {"dataBytes": received, "flashBytes": 0},
    }
    return json.dumps({"node": node}).encode()


async def grant_view(client, user, *, namespace):
    """Let a user view one namespace, with the rules that the ClusterRole `view` aggregates."""
    role = {"kind": "ClusterRole", "name": "system:aggregate-to-view"}
    binding = {"metadata": {"name": user}, "roleRef": role, "subjects": [{"kind": "User", "name": user}]}
    await client.post(ROLE_BINDINGS, Key(namespace, ""), "", binding)
    await client.list(ROLE_BINDINGS)


class Fleet:
    """A running dashboard backend, with helpers that create Nodes and report their metrics."""

    def __init__(self, api, client, options):
        self.client = client
        self.informers = Informers(client)
        history_file = HistoryFile(ServerPaths(options.data_dir).history)
        self.server_problems = Problems()
        self.dashboards = Dashboards(
            api,
            self.informers,
            options=options,
            history_file=history_file,
            copy_ages=lambda volume: {
                each.node: 0 for each in volume.spec.placements if copy_on(volume, each.node).is_current
            },
            server_backup_time=lambda: "2026-01-31T03:00:00Z",
            servers=ServerChecks("pi0", self.server_problems),
        )
        self.monitor = self.dashboards.problems
        object.__setattr__(api.services, "problems", lambda: asyncio.sleep(0, self.monitor.update()))
        self.boards = self.dashboards.controller.boards

    async def add(self, name, *, zone="", model="raspberry-pi-4-model-b-rev-1.5", annotations=None, **state):
        labels = {"edgekube.io/model": model, "topology.kubernetes.io/zone": zone}
        meta = {"name": name, "labels": labels, "annotations": annotations or {}}
        await self.client.post(NODES, Key("", ""), "", {"metadata": meta, "status": self._status(**state)})

    async def report(self, name, **state):
        await self.client.patch(NODES, Key("", name), {"status": self._status(**state)}, subresource="status")

    async def deploy(self, name, *, image="x", replicas=1, namespace="default"):
        labels = {"app": name}
        template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": image}]}}
        spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
        await self.client.post(
            DEPLOYMENTS, Key(namespace, ""), "", {"metadata": {"name": name}, "spec": spec}
        )

    async def roll_out(self, name, **status):
        """Give a Deployment a staged rollout with this status, as the rollout controller would."""
        key = Key("default", f"deployment-{name}")
        annotations = {"edgekube.io/rollout-policy": "careful"}
        deployment = await self.client.patch(
            DEPLOYMENTS, Key("default", name), {"metadata": {"annotations": annotations}}
        )
        with contextlib.suppress(AlreadyExists):
            await self.client.post(STAGED_ROLLOUTS, Key("default", ""), "", {"metadata": {"name": key.name}})
        status = {
            "workloadKind": "Deployment",
            "workloadName": name,
            "workloadGeneration": deployment.metadata.generation,
            "policy": "careful",
            "revision": "5d",
            "images": [f"{name}:2"],
            **status,
        }
        return await self.client.patch(STAGED_ROLLOUTS, key, {"status": status}, subresource="status")

    def measure(self, name, **metrics):
        self.dashboards.controller.observe_summary(name, summary(**metrics))

    @staticmethod
    def _status(*, ready="True", reason="", boot="first", ago=0, **true_conditions):
        since = {"lastTransitionTime": format_time(time.time() - ago)}
        conditions = [
            {"type": kind, "status": "True", "message": text, **since}
            for kind, text in true_conditions.items()
        ]
        return {
            "conditions": [{"type": "Ready", "status": ready, "reason": reason, **since}, *conditions],
            "capacity": {"cpu": "4", "memory": "2Gi"},
            "nodeInfo": {"bootID": boot, "kubeletVersion": "v1.37.0"},
        }


@pytest.fixture
async def background():
    """Provide a function that runs a coroutine in the background until the test ends."""
    tasks = []

    def start(coroutine):
        tasks.append(asyncio.create_task(coroutine))
        return tasks[-1]

    yield start
    await cancel_and_wait(*tasks)


@pytest.fixture
def options(tmp_path):
    port = free_port()
    return ServerOptions(
        data_dir=tmp_path / "server",
        cluster="farm",
        bind=("127.0.0.1",),
        port=port,
        dashboard_port=free_port(),
        dashboard_broker_port=free_port(),
    )


@pytest.fixture
def api_config():
    users = {"admin-token": User("admin", (MASTERS,)), "joe-token": User("joe", (AUTHENTICATED,))}
    return ApiServerConfig(tokens=users)


@pytest.fixture
async def served(api_server, options, background):
    """Serve the API on the loopback interface, with the keys and kubeconfig of a real server."""
    paths = ServerPaths(options.data_dir)
    secret = replace(credentials.prepare(options, paths), admin_token="admin-token")
    task = background(api_server.serve(listening_sockets(options), tls_context(paths)))

    async def edgekube(*args):
        return await asyncio.to_thread(main.run, [*args, "--kubeconfig", str(paths.kubeconfig)])

    return SimpleNamespace(paths=paths, secret=secret, task=task, edgekube=edgekube)


@pytest.fixture
async def fleet(api_server, api_client, options, background):
    fleet = Fleet(api_server, api_client, options)
    background(fleet.informers.run())
    background(fleet.dashboards.run())
    await fleet.boards.synced.wait()
    return fleet


@pytest.fixture
def isolated(namespace):
    """Run the test in a network namespace that has only a loopback interface.

    This keeps third-party programs from checking for updates or discovering devices.
    """
    subprocess.run(("ip", "link", "set", "lo", "up"), check=True)
