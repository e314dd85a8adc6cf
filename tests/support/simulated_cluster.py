"""Simulates a whole cluster in one process and in virtual time.

The API server, controllers, scheduler, hub and kubelets are real. The broker, boards and container runtimes
are fakes.
"""

import asyncio
import time
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

import msgspec

from edgekube.agent.kubelet.assembly import KubeletAssembly
from edgekube.agent.kubelet.kubelet import KubeletHooks
from edgekube.agent.kubelet.offline.autonomy import Autonomy
from edgekube.agent.kubelet.offline.fencing import FenceDependencies
from edgekube.agent.link import NodeLink
from edgekube.api.edge.offline_policy import FENCING_LABEL, WHEN_OFFLINE
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.batch_v1 import CRON_JOBS
from edgekube.api.resource import Key
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.node.identity import node_user
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.runtime.base import ContainerPhase
from edgekube.lib.aio import cancel_and_wait
from edgekube.protocol.base import Message
from edgekube.protocol.topics import Topics
from edgekube.protocol.wire import HISTORY_REQUEST
from edgekube.server.controllers.all_controllers import build_controllers
from edgekube.server.controllers.context import ControllerOptions
from edgekube.server.health.boards import BoardController
from edgekube.server.health.history import UsageHistory
from edgekube.server.hub.hub import Hub
from edgekube.server.scheduler.scheduler import Scheduler
from edgekube.testing.board import FakeBoard, FakeClock
from edgekube.testing.network import MemoryPodNetwork
from edgekube.testing.runtime import FakeMachine, FakeRuntime
from edgekube.testing.transport import MemoryBroker, MemoryTransport
from tests.support import cluster_logs, waiting

TOPICS = Topics("c")


def now():
    return asyncio.get_running_loop().time()


until = partial(waiting.until, seconds=60, interval=0.5)


def template(name, *, cut_off="run", seconds=20, image="fake/sleep", **spec):
    """Return a pod template with one container.

    Args:
        cut_off: The value of the annotation that sets the pod's behavior while its node is offline.
        seconds: How long the pod tolerates an unreachable or not-ready node.
    """
    tolerations = [
        {
            "key": f"node.kubernetes.io/{key}",
            "operator": "Exists",
            "effect": "NoExecute",
            "tolerationSeconds": seconds,
        }
        for key in ("unreachable", "not-ready")
    ]
    containers = [{"name": "main", "image": image, "imagePullPolicy": "IfNotPresent"}]
    return {
        "metadata": {"labels": {"app": name}, "annotations": {WHEN_OFFLINE: cut_off}},
        "spec": {
            "containers": containers,
            "tolerations": tolerations,
            "automountServiceAccountToken": False,
            **spec,
        },
    }


@dataclass
class RecordingMachine(FakeMachine):
    """A fake machine that records every container start."""

    starts: list[str] = field(default_factory=list)
    """The pod name of each container that was started, in order."""
    crashing: set[str] = field(default_factory=set)

    def publish(self, container, action):
        if action == "started":
            self.starts.append(container.info.labels["edgekube.io/pod-name"])
            if container.info.image in self.crashing:
                asyncio.get_running_loop().call_soon(container.process.finish, 1)
        super().publish(container, action)

    def crash(self, image):
        """Make the containers with an image exit with an error, now and after each start."""
        self.crashing.add(image)
        for key, container in self.containers.items():
            if container.info.image == image and container.info.phase is ContainerPhase.RUNNING:
                self.end(key, 1)


class Board:
    """A simulated board and the agent that runs on it."""

    def __init__(self, cluster, name, cidr):
        self.cluster = cluster
        self.name = name
        self.cidr = cidr
        self.folder = cluster.folder / name
        self.machine = RecordingMachine()
        self.hardware = FakeBoard()
        self.network = MemoryPodNetwork(cidr)
        self.machine.now = self.clock
        self.starts = self.machine.starts
        self.labels = {FENCING_LABEL: "process"}
        self.tasks = []
        self.services_ready = None

    def clock(self):
        return self.cluster.clock()

    def new_runtime(self):
        return FakeRuntime(self.machine)

    def volume_features(self):
        """Return the value of `KubeletHooks.volume_features`."""

    def start(self):
        clock = self.clock
        name = self.name
        transport = MemoryTransport(
            self.cluster.broker, client_id=name, will=Message(TOPICS.node_will(name), b"")
        )
        link = self.link = NodeLink(transport, "c", name, self.folder / "desired", clock=clock)
        config = KubeletConfig(
            node_name=name,
            node_ip="127.0.0.1",
            data_dir=self.folder,
            run_dir=self.folder / self.hardware.facts().boot_id,
            cgroup_mount=self.folder / "cgroup",
            labels=self.labels,
            cluster_dns=("10.43.0.10",),
        )
        autonomy = Autonomy(link, config, facts=self.hardware.facts(), clock=clock)
        hooks = KubeletHooks(
            fence=FenceDependencies(link.requests.renew_pod_leases, partial(asyncio.sleep, 0)),
            services_ready=self.services_ready,
            reaches_server=link.requests.is_answered,
            is_in_sync=lambda: link.in_sync,
            volume_features=self.volume_features(),
            offline_run=autonomy.offline_run,
            on_summary=autonomy.backlog.record_usage,
            on_log_dropped=autonomy.backlog.record_log_gap,
        )
        self.kubelet = KubeletAssembly(
            cache=link.cache,
            reporter=link.reporter,
            runtime=self.new_runtime(),
            board=self.hardware,
            config=config,
            network=partial(asyncio.sleep, 0, self.network),
            hooks=hooks,
            clock=clock,
            tmpfs=False,
        ).build()
        loops = (autonomy.run(self.kubelet.workers, self.kubelet.budget), link.run(), self.kubelet.run())
        self.tasks = [asyncio.create_task(loop) for loop in loops]

    async def stop(self):
        await end(self.tasks)

    async def reboot(self):
        """Kill the agent and the containers, and boot again. Unlike a power cut, this keeps unsynced data.

        Only what the agent writes to its backlog file while it is being canceled is discarded.
        """
        file = self.folder / "backlog"
        before = file.read_bytes() if file.exists() else None
        await self.stop()
        file.write_bytes(before) if before else file.unlink(missing_ok=True)
        self.machine.power_off()
        self.hardware.set_facts(boot_id=f"boot-{now()}")
        await asyncio.sleep(5)
        self.start()

    def cut_off(self):
        """Disconnect the node from the broker, and refuse its connections until `reconnect`."""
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
    """Cancel the tasks, and fail if any of them had already finished."""
    failed = [task.exception() for task in tasks if task.done() and not task.cancelled()]
    await cancel_and_wait(*tasks)
    assert not failed


class Cluster:
    """A simulated control plane and its boards."""

    def __init__(self, api, folder, broker):
        self.api = api
        self.folder = folder
        self.broker = broker
        self.boards = []
        self.client = Client(api.local(User("admin", (MASTERS,))))
        self.tasks = []

    def clock(self):
        return self._epoch + now()

    def start(self):
        # Start the clock just after the next midnight. That is later than the API server's timestamps, and
        # leaves a whole day before the daily budgets reset.
        self._epoch = time.mktime((*time.localtime(time.time() + 86400)[:3], 0, 0, 20, 0, 0, -1)) - now()
        informers = self.informers = Informers(self.client)
        transport = MemoryTransport(self.broker, client_id="hub", will=Message(TOPICS.hub_will, b""))
        hub = self.hub = Hub(
            transport,
            self.client,
            informers,
            TOPICS,
            epoch=f"hub-{now()}",
            clock=self.clock,
            clients=lambda name: Client(self.api.local(node_user(name))),
            system_clock=FakeClock(synchronized=True),
        )
        scheduler = Scheduler(self.client, informers)
        options = ControllerOptions(
            placement=scheduler.placement,
            clock=self.clock,
            tick=now,
            is_connected=hub.presence.is_connected,
            ping=hub.messenger.ping,
            message_count=hub.sessions.message_count,
            pod_lease_age=hub.pod_leases.age,
            copy_ages=hub.copy_checks.ages,
            free_disk_bytes=hub.summaries.free_disk_bytes,
            root_ca="a stand-in for the CA certificate",
        )
        boards = self.dashboard = BoardController(informers, clock=self.clock)
        parts = [*self.new_controllers(options), scheduler, hub]
        self.history = UsageHistory(boards.boards, clock=self.clock)
        hub.summaries.subscribe(boards.observe_summary)
        hub.requests.register(HISTORY_REQUEST, self.history.fill_in)
        self.tasks = [
            asyncio.create_task(part.run()) for part in (*parts, boards, self.history, transport, informers)
        ]

    def new_controllers(self, options):
        return build_controllers(self.client, self.informers, options)

    async def add_board(self, name, new_board=Board):
        if not self.tasks:
            self.start()  # A fixture cannot do this, because its loop has a different time.
        await self.client.create(core.NODES, msgspec.convert({"metadata": {"name": name}}, core.NODES.type))
        nodes = self.informers.of(core.NODES)
        key = Key("", name)
        board = new_board(self, name, await until(lambda: nodes.get(key) and nodes.get(key).spec.pod_cidr))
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

    async def cron_job(self, name, node, schedule="* * * * *", *, image="fake/exit:0", **spec):
        pod = template(
            name, image=image, restartPolicy="Never", nodeSelector={"kubernetes.io/hostname": node}, **spec
        )
        await self.create(
            CRON_JOBS,
            name,
            spec={"schedule": schedule, "jobTemplate": {"spec": {"template": pod, "backoffLimit": 1}}},
        )

    def pods(self, prefix=""):
        return [pod for pod in self.informers.of(core.PODS) if pod.metadata.name.startswith(prefix)]

    def ready(self, prefix=""):
        """Return the node name of each ready pod whose name starts with `prefix`."""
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
    cluster_logs.CHECK.follow_this_process()
    cluster = Cluster(api, folder, broker or MemoryBroker())
    try:
        yield cluster
    finally:
        await end([*cluster.tasks, *(task for board in cluster.boards for task in board.tasks)])
        for board in cluster.boards:
            board.machine.power_off()
        await asyncio.sleep(0.01)
