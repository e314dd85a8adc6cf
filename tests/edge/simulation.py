"""A whole cluster in one process and in virtual time: API server, controllers, scheduler, hub, and boards on fake runtimes."""

import asyncio
import time
from contextlib import asynccontextmanager
from functools import partial

import msgspec

from edgekube.api.cut_off import FENCING_LABEL, WHEN_CUT_OFF
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.apiserver.authn.user import MASTERS, User
from edgekube.apiserver.node.identity import node_user
from edgekube.board.fake import FakeBoard
from edgekube.client.typed import Client
from edgekube.control.informer import Informers
from edgekube.controllers.all_controllers import build_controllers
from edgekube.controllers.context import ControllerOptions
from edgekube.hub.hub import Hub
from edgekube.lib.aio import drop
from edgekube.network.memory import MemoryPodNetwork
from edgekube.node.config import KubeletConfig
from edgekube.node.kubelet import Kubelet
from edgekube.node.link import NodeLink
from edgekube.node.offline.fencing import FencePorts
from edgekube.runtime.base import ContainerPhase
from edgekube.runtime.fake import FakeMachine, FakeRuntime
from edgekube.scheduler.scheduler import Scheduler
from edgekube.transport.base import Message
from edgekube.transport.memory import MemoryBroker, MemoryTransport
from edgekube.transport.topics import Topics

TOPICS = Topics("c")


def now():
    return asyncio.get_running_loop().time()


async def until(condition, seconds=60):
    async with asyncio.timeout(seconds):
        while not (found := condition()):
            await asyncio.sleep(0.5)
    return found


def template(name, *, cut_off="run", seconds=20, image="fake/sleep", **spec):
    tolerations = [
        {"key": f"node.kubernetes.io/{key}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}
        for key in ("unreachable", "not-ready")
    ]  # fmt: skip
    containers = [{"name": "main", "image": image, "imagePullPolicy": "IfNotPresent"}]
    return {
        "metadata": {"labels": {"app": name}, "annotations": {WHEN_CUT_OFF: cut_off}},
        "spec": {
            "containers": containers,
            "tolerations": tolerations,
            "automountServiceAccountToken": False,
            **spec,
        },
    }


class Board:
    """A machine, and the agent on it."""

    def __init__(self, cluster, name, cidr):
        self.cluster, self.name, self.cidr, self.folder = cluster, name, cidr, cluster.folder / name
        self.machine, self.hardware, self.network = FakeMachine(), FakeBoard(), MemoryPodNetwork(cidr)
        self.machine.now = cluster.clock
        self.labels, self.tasks = {FENCING_LABEL: "process"}, []

    def start(self):
        clock, name = self.cluster.clock, self.name
        transport = MemoryTransport(
            self.cluster.broker, client_id=name, will=Message(TOPICS.node_will(name), b"")
        )
        link = self.link = NodeLink(transport, "c", name, self.folder / "desired", clock=clock)
        config = KubeletConfig(
            node_name=name, node_ip="127.0.0.1", data_dir=self.folder, run_dir=self.folder / self.hardware.facts().boot_id,
            cgroup_mount=self.folder / "cgroup", labels=self.labels, cluster_dns=("10.43.0.10",),
        )  # fmt: skip
        self.kubelet = Kubelet(
            cache=link.cache, reporter=link, runtime=FakeRuntime(self.machine), board=self.hardware, config=config,
            network=partial(asyncio.sleep, 0, self.network), clock=clock, tmpfs=False,
        )  # fmt: skip
        self.kubelet.enable_fencing(FencePorts(link.renew_pod_leases, partial(asyncio.sleep, 0)))
        self.tasks = [asyncio.create_task(part.run()) for part in (link, self.kubelet)]

    async def stop(self):
        await end(self.tasks)

    async def reboot(self):
        await self.stop()
        self.machine.power_off()
        self.hardware.set_facts(boot_id=f"boot-{now()}")
        await asyncio.sleep(5)
        self.start()

    def cut_off(self):
        self.cluster.broker.refused_clients.add(self.name)
        self.cluster.broker.disconnect(self.name)

    def reconnect(self):
        self.cluster.broker.refused_clients.discard(self.name)

    def containers(self, prefix=""):
        infos = (each.info for each in self.machine.containers.values())
        return [each for each in infos if each.labels["edgekube.io/pod-name"].startswith(prefix)]

    def running(self, prefix=""):
        return {each.id for each in self.containers(prefix) if each.phase is ContainerPhase.RUNNING}

    def condition(self, kind="Ready"):
        conditions = self.cluster.informers.of(core.NODES).get(Key("", self.name)).status.conditions
        return next(
            ((each.status, each.reason, each.message) for each in conditions if each.type == kind), ("",)
        )

    async def annotate(self, annotations):
        await self.cluster.client.patch(
            core.NODES, Key("", self.name), {"metadata": {"annotations": annotations}}
        )


async def end(tasks):
    failed = [task.exception() for task in tasks if task.done() and not task.cancelled()]
    await drop(*tasks)
    assert not failed


class Cluster:
    def __init__(self, api, folder, broker):
        self.api, self.folder, self.broker, self.boards = api, folder, broker, []
        self.client = Client(api.local(User("admin", (MASTERS,))))
        self._epoch = time.time() - now()

    def clock(self):
        return self._epoch + now()

    def start(self):
        informers = self.informers = Informers(self.client)
        transport = MemoryTransport(self.broker, client_id="hub", will=Message(TOPICS.hub_will, b""))
        hub = self.hub = Hub(
            transport, self.client, informers, TOPICS, epoch=f"hub-{now()}", clock=self.clock,
            clients=lambda name: Client(self.api.local(node_user(name))),
        )  # fmt: skip
        options = ControllerOptions(
            clock=self.clock, tick=now, is_connected=hub.is_connected, pod_lease_age=hub.pod_leases.age
        )
        parts = [*build_controllers(self.client, informers, options), Scheduler(self.client, informers), hub]
        self.tasks = [asyncio.create_task(part.run()) for part in (*parts, transport, informers)]

    async def add_board(self, name):
        await self.client.create(core.NODES, msgspec.convert({"metadata": {"name": name}}, core.NODES.type))
        nodes, key = self.informers.of(core.NODES), Key("", name)
        board = Board(self, name, await until(lambda: nodes.get(key) and nodes.get(key).spec.pod_cidr))
        self.boards.append(board)
        board.start()
        await until(lambda: board.condition()[0] == "True")
        return board

    async def create(self, resource, name, **fields):
        meta = {"name": name, "namespace": "default", **fields.pop("metadata", {})}
        return await self.client.create(
            resource, msgspec.convert({"metadata": meta, **fields}, resource.type)
        )

    async def deploy(self, name, resource=apps.DEPLOYMENTS, *, replicas=1, **options):
        spec = {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": template(name, **options),
        }
        await self.create(resource, name, spec=spec)
        await until(lambda: len(self.ready(name)) == replicas)

    def pods(self, prefix=""):
        return [pod for pod in self.informers.of(core.PODS) if pod.metadata.name.startswith(prefix)]

    def ready(self, prefix=""):
        """Return the node of each ready pod."""
        pods = self.pods(prefix)
        return [
            p.spec.node_name
            for p in pods
            for c in p.status.conditions
            if (c.type, c.status) == ("Ready", "True")
        ]

    async def events(self, reason):
        return [each for each in (await self.client.list(core.EVENTS)).items if each.reason == reason]


@asynccontextmanager
async def simulated_cluster(api, folder, broker=None):
    cluster = Cluster(api, folder, broker or MemoryBroker())
    cluster.start()
    try:
        yield cluster
    finally:
        await end([*cluster.tasks, *(task for board in cluster.boards for task in board.tasks)])
        for board in cluster.boards:
            board.machine.power_off()
        await asyncio.sleep(0.01)
