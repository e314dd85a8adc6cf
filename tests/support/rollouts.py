"""Runs staged rollouts in a simulated cluster, whose API server, controllers, hub and kubelets are real."""

import asyncio
from collections import Counter

from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION, rollout_name
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds.edgekube_rollouts_v1 import ROLLOUT_POLICIES, STAGED_ROLLOUTS
from edgekube.api.resource import Key
from edgekube.client.typed import STRATEGIC_MERGE_PATCH
from edgekube.host.runtime.base import ContainerPhase
from tests.support import waiting
from tests.support.simulated_cluster import template

OLD = "shop/app:1"
GOOD = "shop/app:2"
MISTYPED = "shop/app:tpyo"
CRASHING = "fake/exit:1"
SOAK_SECONDS = 60
KINDS = {"DaemonSet": apps.DAEMON_SETS, "Deployment": apps.DEPLOYMENTS, "StatefulSet": apps.STATEFUL_SETS}
APP = Key("default", "app")


async def until(check, seconds=900):
    return await waiting.until(check, seconds=seconds, interval=1)


class Fleet:
    """Simulated boards that each run one pod of the workload `app`."""

    def __init__(self, cluster, kind):
        self.cluster = cluster
        self.kind = kind
        self.resource = KINDS[kind]
        self.key = Key("default", rollout_name(kind, "app"))
        self.boards = {}

    async def add_boards(self, count):
        """Add boards named pi000, pi001 and so on."""
        await self.cluster.add_board("pi000")
        await asyncio.gather(*(self.cluster.add_board(f"pi{number:03}") for number in range(1, count)))
        self.boards = {board.name: board for board in sorted(self.cluster.boards, key=lambda each: each.name)}
        for board in self.boards.values():
            board.machine.pull_errors[MISTYPED] = "manifest unknown"

    async def create_policy(self, **spec):
        defaults = {
            "waves": [{"name": "canary", "nodes": 1}],
            "soakSeconds": SOAK_SECONDS,
            "readyTimeoutSeconds": 90,
            "minReadySeconds": 5,
        }
        await self.cluster.create(ROLLOUT_POLICIES, "careful", spec=defaults | spec)

    async def deploy(self, *, policy="careful", tolerations=({"operator": "Exists"},), **spec):
        """Create the workload with the image `OLD`, and wait until it runs on every board.

        By default, its pods tolerate all taints, so they stay on offline nodes.
        """
        labels = {"matchLabels": {"app": "app"}}
        pod = template("app", image=OLD, tolerations=list(tolerations))
        if self.kind != "DaemonSet":
            spec = {"replicas": len(self.boards), **spec}
            # The host port keeps the pods on different nodes.
            pod["spec"]["containers"][0]["ports"] = [{"containerPort": 80, "hostPort": 8080}]
        annotations = {POLICY_ANNOTATION: policy} if policy else {}
        await self.cluster.create(
            self.resource,
            "app",
            metadata={"annotations": annotations},
            spec={"selector": labels, "template": pod, **spec},
        )
        await until(lambda: len(self.cluster.ready("app")) == len(self.boards))
        await asyncio.sleep(10)

    async def update(self, **container):
        """Change the workload's container, and wait until its rollout has started, if it has a policy."""
        await self.change({"containers": [{"name": "main", **container}]})

    async def change(self, spec, **metadata):
        """Patch the pod template, and wait as `update` does."""
        patch = {"spec": {"template": {"metadata": metadata, "spec": spec}}}
        changed = await self.cluster.client.patch(self.resource, APP, patch, kind=STRATEGIC_MERGE_PATCH)
        if POLICY_ANNOTATION in changed.metadata.annotations:
            await until(lambda: self.status.workload_generation >= changed.metadata.generation)

    async def control(self, patch):
        """Patch the StagedRollout, and wait until its status reflects the change."""
        changed = await self.cluster.client.patch(STAGED_ROLLOUTS, self.key, patch)
        await until(lambda: self.status.observed_generation == changed.metadata.generation)

    async def disconnect(self, names):
        for name in names:
            self.boards[name].cut_off()
        await until(lambda: all(self.boards[name].condition()[0] == "Unknown" for name in names))

    async def reach(self, phase, seconds=1800):
        """Wait until the rollout has a phase, and return its status."""
        try:
            await until(lambda: self.status.phase == phase, seconds)
        except TimeoutError as error:
            raise AssertionError(f"The rollout is not {phase}: {self.status}") from error
        return self.status

    async def settle(self, expected, seconds=900):
        """Wait until the given number of boards runs each image, and each board has one running pod."""

        def is_settled():
            pods = [pod for pod in self.cluster.pods("app") if pod.status.phase != "Failed"]
            return Counter(self.images().values()) == expected and len(pods) == len(self.boards)

        try:
            await until(is_settled, seconds)
        except TimeoutError as error:
            found = self.rollout and self.status
            raise AssertionError(f"The boards run {Counter(self.images().values())}: {found}") from error

    @property
    def rollout(self):
        return self.cluster.informers.of(STAGED_ROLLOUTS).get(self.key)

    @property
    def status(self):
        return self.rollout.status

    @property
    def workload(self):
        return self.cluster.informers.of(self.resource).get(APP)

    def node(self, name):
        return next(node for node in self.status.nodes if node.name == name)

    def images(self):
        """Return the images of each board's running containers, joined with a plus sign."""
        return {
            name: "+".join(
                each.image for each in board.containers("app") if each.phase is ContainerPhase.RUNNING
            )
            for name, board in self.boards.items()
        }

    def containers(self):
        """Return the IDs of each board's running containers. They change if a container restarts."""
        return {name: board.running("app") for name, board in self.boards.items()}

    def pulled(self, image):
        """Return the names of the boards that have tried to pull an image."""
        return {
            name
            for name, board in self.boards.items()
            if any(each.partition("@")[0] == image for each in board.machine.pulls)
        }


async def start_fleet(cluster, kind, *, boards=3, policy=None, **spec):
    """Return a fleet whose workload runs `OLD` under the policy `careful`, which has one canary node."""
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(boards)
    await fleet.create_policy(**(policy or {}))
    await fleet.deploy(**spec)
    return fleet


async def start_app(fleet, **pod):
    """Start one pod that tolerates no taint and has no host port. A fleet without boards gets one."""
    if not fleet.boards:
        await fleet.add_boards(1)
    await fleet.create_policy(soakSeconds=20)
    spec = {"selector": {"matchLabels": {"app": "app"}}, "template": template("app", image=OLD, **pod)}
    metadata = {"annotations": {POLICY_ANNOTATION: "careful"}}
    await fleet.cluster.create(fleet.resource, "app", metadata=metadata, spec=spec)
    await until(lambda: fleet.cluster.ready("app"))
    return fleet
