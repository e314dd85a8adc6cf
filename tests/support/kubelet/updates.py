"""A simulated node for tests of pod updates, and builders of the pods that the server would send to it."""

import asyncio
import shutil
from dataclasses import dataclass, field

from msgspec.structs import replace

from edgekube.api.edge import pod_rollouts
from edgekube.api.edge.pod_rollouts import InPlaceUpdate, PodUpdate, Replacement
from edgekube.api.helpers.conditions import find_condition
from edgekube.host.runtime.base import ContainerPhase
from edgekube.testing.runtime import FakeMachine
from tests.support import waiting
from tests.support.kubelet.kubelet_harness import KubeletHarness, make_pod

OLD = "example.org/app:1"
NEW = "example.org/app:2"
CRASHING = "fake/exit:7"
NEVER_READY = {"readinessProbe": {"exec": {"command": ["false"]}, "periodSeconds": 30}}
READY_TIMEOUT_SECONDS = 120
MIN_READY_SECONDS = 10


@dataclass
class WatchedMachine(FakeMachine):
    """A fake machine that records the set of running images after each start and exit of a container."""

    history: list[set[str]] = field(default_factory=list)

    def running(self):
        return {
            each.info.image for each in self.containers.values() if each.info.phase is ContainerPhase.RUNNING
        }

    def publish(self, container, action):
        if action in {"started", "died"}:
            self.history.append(self.running())
        super().publish(container, action)


@dataclass
class UpdatingNode(KubeletHarness):
    """A kubelet with fake adapters, whose test plays the server's part in an update."""

    machine: WatchedMachine = field(default_factory=WatchedMachine)

    async def until(self, condition, seconds=30.0):
        """Wait in virtual time. Updates take minutes, so frequent checks would cost much CPU time."""
        await waiting.until(condition, seconds=seconds, interval=0.5)

    async def run_pod(self, pod):
        """Start the agent if necessary, and wait until a pod is ready."""
        if self.task is None:
            self.start()
        self.put(pod)
        await self.until(lambda: self.condition(pod.metadata.uid, "Ready")[0] == "True")

    def condition(self, uid, kind):
        """Return the status, reason and message of the condition that the node has last reported."""
        statuses = self.reporter.statuses.get(uid)
        found = find_condition(statuses[-1].conditions, kind) if statuses else None
        return (found.status, found.reason, found.message) if found else ("", "", "")

    async def reach(self, uid, kind, reason, seconds=400):
        """Wait until a condition has a reason, and return its message."""
        await self.until(lambda: self.condition(uid, kind)[1] == reason, seconds)
        return self.condition(uid, kind)[2]

    async def runs_only(self, image, seconds=400):
        await self.until(lambda: self.machine.running() == {image}, seconds)

    def go_offline(self):
        """Make the server and the registry unreachable."""
        self.reporter.offline = True
        for registry in ("example.org", "fake"):
            self.machine.pull_errors[registry] = "no route to host"
            self.machine.unreachable.add(registry)

    def go_online(self):
        self.reporter.offline = False
        self.machine.pull_errors.clear()
        self.machine.unreachable.clear()

    async def reboot(self):
        """Kill the agent and all containers, discard the state that is kept in memory, and boot again."""
        await self.stop()
        self.machine.power_off()
        await asyncio.sleep(1)
        shutil.rmtree(self.config().status_dir, ignore_errors=True)
        self.reporter.statuses.clear()
        self.board.set_facts(boot_id=f"boot-{self.now()}")
        self.start()


def app_pod(name, image, *, container=None, spec=None):
    """Return a pod whose UID is its name."""
    return make_pod(
        {"containers": [{"name": "main", "image": image, **(container or {})}], **(spec or {})},
        name=name,
        uid=name,
    )


def annotated(pod, annotation, value):
    annotations = {**pod.metadata.annotations, annotation: pod_rollouts.encode(value)}
    return replace(pod, metadata=replace(pod.metadata, annotations=annotations))


def announcing(pod, image, *, update_id="u1", **fields):
    """Return a running pod with the request to download an image."""
    return annotated(pod, pod_rollouts.UPDATE_ANNOTATION, PodUpdate(id=update_id, images=(image,), **fields))


def replacing(pod, predecessor="old", *, update_id="u1", overlap=False, **fields):
    """Return a pod as the successor of another pod."""
    replacement = Replacement(
        name=predecessor,
        uid=predecessor,
        id=update_id,
        ready_timeout_seconds=READY_TIMEOUT_SECONDS,
        min_ready_seconds=MIN_READY_SECONDS,
        overlap=overlap,
    )
    return annotated(pod, pod_rollouts.REPLACES_ANNOTATION, replace(replacement, **fields))


def on_trial(pod, *, update_id="u1", min_ready_seconds=MIN_READY_SECONDS, **fields):
    """Return a pod with the request to run the images of its spec on trial."""
    update = InPlaceUpdate(
        id=update_id,
        ready_timeout_seconds=READY_TIMEOUT_SECONDS,
        min_ready_seconds=min_ready_seconds,
        **fields,
    )
    return annotated(pod, pod_rollouts.IN_PLACE_ANNOTATION, update)
