"""A kubelet with in-memory adapters, and a builder of pods for it."""

import asyncio
import contextlib
import itertools
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.assembly import KubeletAssembly
from edgekube.agent.kubelet.kubelet import Kubelet, KubeletHooks
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.agent.state.reporter import NodeEvent
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.base import BoardFacts, BoardStats
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Component, supervise
from edgekube.protocol.base import Disconnected
from edgekube.testing.board import FakeBoard
from edgekube.testing.network import MemoryPodNetwork
from edgekube.testing.runtime import FakeMachine, FakeRuntime
from tests.support import waiting
from tests.support.loops import BreakableSupervisor
from tests.support.pods import pod_manifest

EPOCH = 1_700_000_000.0


@dataclass
class RecordingReporter:
    """A fake Reporter that records everything that the kubelet reports."""

    statuses: dict[str, list[core_v1.PodStatus]] = field(default_factory=dict)
    gone: list[str] = field(default_factory=list)
    nodes: list[core_v1.Node] = field(default_factory=list)
    events: list[NodeEvent] = field(default_factory=list)
    summaries: list[dict] = field(default_factory=list)
    tokens: list[tuple[Key, str, int]] = field(default_factory=list)
    mirrors: list[core_v1.Pod] = field(default_factory=list)
    expansions: list = field(default_factory=list)
    local_volumes: list[dict] = field(default_factory=list)
    inventory: list | None = None
    offline: bool = False
    token_expiry: str = "2023-11-14T23:13:20Z"

    def pod_status(self, key, uid, status):
        self.statuses.setdefault(uid, []).append(status)

    def pod_gone(self, key, uid):
        self.gone.append(uid)

    def confirm_copy(self, copy, data_at):
        pass

    def volume_inventory(self, report):
        self.inventory = msgspec.json.decode(report.status).get("data", [])

    def local_volume_status(self, report):
        self.local_volumes.append(msgspec.json.decode(report.status))

    def claim_expansion(self, report):
        self.expansions.append(report)

    def mirror_pod(self, pod):
        self.mirrors.append(pod)

    def node_status(self, node):
        self.nodes.append(node)

    def event(self, event):
        self.events.append(event)

    def stats(self, summary):
        self.summaries.append(msgspec.json.decode(summary))

    async def service_account_token(self, key, audience, seconds, pod):
        if self.offline:
            raise Disconnected("no connection to a broker")
        self.tokens.append((key, audience, seconds))
        return f"token-{len(self.tokens)}", self.token_expiry

    async def pod_certificate(self, order):
        raise Disconnected("no signer is simulated")

    def last(self, uid="uid-web"):
        return self.statuses[uid][-1]

    def reasons(self, path=""):
        return [event.reason for event in self.events if path in ("", event.path)]


class RecordedProblems(Problems):
    """Keeps each reported problem in `history`, even after it was cleared."""

    def __init__(self):
        super().__init__()
        self.history = []

    def report(self, problem, *, key=""):
        self.history.append(problem)
        super().report(problem, key=key)


FACTS = BoardFacts(
    hostname="pi",
    architecture="arm64",
    operating_system="linux",
    os_image="Debian",
    kernel_version="6.1",
    machine_id="m",
    boot_id="boot-1",
    system_uuid="s",
    model="Pi",
    cpus=4,
    memory=4 << 30,
)
USAGE = BoardStats(
    cpu_ns=0,
    memory_used=1 << 30,
    memory_working_set=1 << 30,
    memory_available=3 << 30,
    disk_capacity=32 << 30,
    disk_available=16 << 30,
    inodes=1000,
    inodes_free=900,
    received_bytes=0,
    sent_bytes=0,
)


@dataclass
class KubeletHarness:
    """A kubelet with fake adapters.

    `start` and `stop` control only the agent. The machine and the pod network survive a restart.
    """

    folder: Path
    machine: FakeMachine = field(default_factory=FakeMachine)
    network: MemoryPodNetwork = field(default_factory=lambda: MemoryPodNetwork("127.8.0.0/24"))
    cache: ClusterCache = field(default_factory=ClusterCache)
    reporter: RecordingReporter = field(default_factory=RecordingReporter)
    board: FakeBoard = field(default_factory=lambda: FakeBoard(FACTS, USAGE))
    settings: dict = field(default_factory=dict)
    hooks: KubeletHooks = field(default_factory=KubeletHooks)
    ahead: float = 0.0
    """The number of seconds by which the test has moved the wall clock forward."""
    loop_failures: RecordedProblems = field(default_factory=RecordedProblems)
    """`stop` fails if a loop has failed, so a test that expects this must clear the history."""
    supervisor: BreakableSupervisor | None = None
    assembly: KubeletAssembly | None = None
    kubelet: Kubelet | None = None
    task: asyncio.Task | None = None
    versions: itertools.count = field(default_factory=lambda: itertools.count(1))
    tmpfs: bool = False
    """Whether memory-backed volumes are really mounted (needs root)."""
    network_delay_seconds: float = 0.0
    """The time that a starting agent needs to set up the pod network."""
    runtime_wrapper: object = staticmethod(lambda runtime: runtime)
    network_wrapper: object = staticmethod(lambda network: network)

    def __post_init__(self):
        self.machine.now = self.now
        for copy in (
            self.cache.runtime_classes,
            self.cache.pods,
            self.cache.config_maps,
            self.cache.secrets,
            self.cache.services,
        ):
            copy.synced.set()

    def now(self):
        return EPOCH + asyncio.get_event_loop().time() + self.ahead

    def config(self):
        return KubeletConfig(
            node_name="pi",
            node_ip="127.0.0.1",
            data_dir=self.folder,
            cluster_dns=("10.96.0.10",),
            cgroup_mount=self.folder / "cgroup",
            **self.settings,
        )

    def start(self):
        async def open_network():
            if self.network_delay_seconds:
                await asyncio.sleep(self.network_delay_seconds)
            return self.network_wrapper(self.network)

        self.assembly = KubeletAssembly(
            cache=self.cache,
            reporter=self.reporter,
            runtime=self.runtime_wrapper(FakeRuntime(self.machine)),
            network=open_network,
            board=self.board,
            config=self.config(),
            clock=self.now,
            tmpfs=self.tmpfs,
            hooks=self.hooks,
        )
        self.kubelet = self.assembly.build()
        self.supervisor = BreakableSupervisor(self.loop_failures)
        with self.supervisor.supervising():
            self.task = asyncio.create_task(supervise(Component("kubelet", self.kubelet.run)))

    async def stop(self):
        """Stop the agent without any cleanup, as `kill -9` would."""
        if self.task is not None:
            self.task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self.task
            self.task = None
        assert not self.loop_failures.history, self.loop_failures.history

    def put(self, pod):
        meta = msgspec.structs.replace(pod.metadata, resource_version=str(next(self.versions)))
        self.cache.pods.set(msgspec.structs.replace(pod, metadata=meta))

    def delete(self, pod, grace=30):
        known = self.cache.pods.get(key_of(pod))
        meta = msgspec.structs.replace(
            known.metadata, deletion_timestamp="2023-11-14T22:14:00Z", deletion_grace_period_seconds=grace
        )
        self.put(msgspec.structs.replace(known, metadata=meta))

    async def until(self, condition, seconds=30.0):
        """Wait in virtual time until the condition is true, or raise TimeoutError."""
        await waiting.until(condition, seconds=seconds, interval=0.05)

    def containers(self, *, name=None):
        found = [c.info for c in self.machine.containers.values()]
        return [i for i in found if name is None or i.labels["edgekube.io/container-name"] == name]


def make_pod(spec=None, *, name="web", uid="uid-web", **meta):
    """Return a pod for the node "pi". By default it has one container that sleeps."""
    spec = {"nodeName": "pi", "restartPolicy": "Always", **(spec or {})}
    meta = {"namespace": "default", "uid": uid, "generation": 1, **meta}
    tree = pod_manifest(name, spec, with_kind=False, **meta)
    for item in (*tree["spec"]["containers"], *tree["spec"].get("initContainers", ())):
        item.setdefault("image", "fake/sleep")
        item.setdefault("imagePullPolicy", "IfNotPresent")
    return msgspec.convert(tree, core_v1.Pod)
