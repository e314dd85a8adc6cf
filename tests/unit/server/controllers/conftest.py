"""Fixtures for controller tests: a factory for API objects, and a running control plane."""

import asyncio
import dataclasses
import time
from itertools import count

import pytest
from msgspec.structs import replace

from edgekube.api.errors import Conflict, NotFound
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import apps_v1, core_v1, meta_v1
from edgekube.client.control.informer import Informers
from edgekube.client.typed import STRATEGIC_MERGE_PATCH
from edgekube.lib.clock import format_time
from edgekube.server.cloud.open import open_cloud
from edgekube.server.controllers.all_controllers import build_controllers
from edgekube.server.controllers.context import ControllerOptions
from edgekube.server.scheduler.scheduler import Scheduler
from tests.support import cluster_logs, waiting
from tests.support.downloads import finish_download
from tests.support.pods import build_pod


class ObjectFactory:
    """Builds objects with the metadata that the API server would have added."""

    def __init__(self):
        self._uids = count(1)

    def meta(self, name, *, created=0.0, owner=None, **fields):
        owners = ()
        if owner is not None:
            owners = (
                meta_v1.OwnerReference(
                    api_version=owner.api_version,
                    kind=owner.kind,
                    name=owner.metadata.name,
                    uid=owner.metadata.uid,
                    controller=True,
                    block_owner_deletion=True,
                ),
            )
        fields = {"generation": 1, "resource_version": "1", "namespace": "default", **fields}
        return meta_v1.ObjectMeta(
            name=name,
            uid=f"uid-{next(self._uids)}",
            creation_timestamp=format_time(created),
            owner_references=owners,
            **fields,
        )

    def template(self, image="web:1", labels=None):
        return core_v1.PodTemplateSpec(
            metadata=meta_v1.ObjectMeta(labels=labels or {"app": "web"}),
            spec=core_v1.PodSpec(containers=(core_v1.Container(name="web", image=image),)),
        )

    def deployment(
        self, name="web", *, replicas=3, image="web:1", strategy=None, status=None, meta=None, **spec
    ):
        return apps_v1.Deployment(
            metadata=meta or self.meta(name),
            spec=apps_v1.DeploymentSpec(
                replicas=replicas,
                selector=meta_v1.LabelSelector(match_labels={"app": "web"}),
                template=self.template(image),
                strategy=strategy,
                progress_deadline_seconds=spec.pop("deadline", 600),
                **spec,
            ),
            status=status or apps_v1.DeploymentStatus(),
        )

    def replica_set(
        self, name="web-1", *, replicas=3, image="web:1", owner=None, status=None, created=0.0, **meta
    ):
        return apps_v1.ReplicaSet(
            metadata=self.meta(name, owner=owner, created=created, labels={"app": "web"}, **meta),
            spec=apps_v1.ReplicaSetSpec(
                replicas=replicas,
                selector=meta_v1.LabelSelector(match_labels={"app": "web"}),
                template=self.template(image),
            ),
            status=status or apps_v1.ReplicaSetStatus(replicas=0),
        )

    def pod(
        self,
        name="web-1-a",
        *,
        owner=None,
        node="",
        ready=None,
        phase="Running",
        created=0.0,
        restarts=0,
        **meta,
    ):
        conditions = ()
        if ready is not None:
            conditions = (
                core_v1.PodCondition(type="Ready", status="True", last_transition_time=format_time(ready)),
            )
        statuses = (
            core_v1.ContainerStatus(
                name="web", image="web:1", image_id="", ready=ready is not None, restart_count=restarts
            ),
        )
        meta = {"labels": {"app": "web"}, **meta}
        status = core_v1.PodStatus(phase=phase, conditions=conditions, container_statuses=statuses)
        pod = build_pod(name, {"nodeName": node}, container={"name": "web", "image": "web:1"}, status=status)
        return replace(pod, metadata=self.meta(name, owner=owner, created=created, **meta))

    def node(self, name, *, conditions=(("Ready", "True"),), taints=(), **fields):
        spec = {k: fields.pop(k) for k in ("pod_cidr", "pod_cidrs") if k in fields}
        return core_v1.Node(
            metadata=self.meta(name, **{"namespace": "", **fields}),
            spec=core_v1.NodeSpec(taints=taints, **spec),
            status=core_v1.NodeStatus(
                conditions=tuple(core_v1.NodeCondition(type=t, status=s) for t, s in conditions)
            ),
        )


@pytest.fixture
def make():
    return ObjectFactory()


@pytest.fixture(scope="session")
def make_any():
    """Return a session-scoped object factory for Hypothesis tests, whose examples share one fixture."""
    return ObjectFactory()


class ControlPlane:
    """An API server, the controllers and the scheduler, with simulated nodes.

    The `kubelet` method stands in for the agents on all nodes.
    """

    def __init__(self, client, transport, informers, options):
        self.client = client
        self.transport = transport
        self.informers = informers
        self.options = options
        self.broken_images = set()
        self.dual_stack = False
        """Whether pods also get an IPv6 address."""
        self._addresses = count(1)

    async def node(self, name, *, cpu="4", pods="110", labels=None, taints=()):
        amounts = {"cpu": cpu, "memory": "8Gi", "pods": pods}
        meta = meta_v1.ObjectMeta(name=name, labels=labels or {"kubernetes.io/hostname": name})
        conditions = (core_v1.NodeCondition(type="Ready", status="True"),)
        status = core_v1.NodeStatus(allocatable=amounts, capacity=amounts, conditions=conditions)
        node = core_v1.Node(metadata=meta, spec=core_v1.NodeSpec(taints=taints), status=status)
        stored = await self.client.create(core.NODES, node)
        # A patch cannot conflict with the controllers, which may already have changed the Node.
        return await self.client.patch(core.NODES, key_of(stored), {"status": status}, subresource="status")

    async def deploy(self, name="web", *, replicas=2, image="web:1", **spec):
        labels = {"app": name}
        return await self.client.create(
            apps.DEPLOYMENTS,
            apps_v1.Deployment(
                metadata=meta_v1.ObjectMeta(name=name, namespace="default"),
                spec=apps_v1.DeploymentSpec(
                    replicas=replicas,
                    selector=meta_v1.LabelSelector(match_labels=labels),
                    template=ObjectFactory().template(image, labels),
                    **spec,
                ),
            ),
        )

    async def mirror_pod(self, node, labels):
        """Create the mirror pod of a static pod, and wait until it is in the controllers' cache."""
        annotations = {"kubernetes.io/config.mirror": "x"}
        meta = meta_v1.ObjectMeta(
            name=f"static-{node}", namespace="default", labels=labels, annotations=annotations
        )
        spec = core_v1.PodSpec(node_name=node, containers=(core_v1.Container(name="web", image="web:1"),))
        created = await self.client.create(core.PODS, core_v1.Pod(metadata=meta, spec=spec))
        while self.informers.of(core.PODS).get(key_of(created)) is None:
            await asyncio.sleep(0.005)

    async def kubelet(self):
        """Simulate the kubelets by starting scheduled pods and removing terminating ones."""
        while True:
            for pod in self.informers.of(core.PODS):
                if not pod.spec.node_name:
                    continue
                try:
                    await self._kubelet(pod)
                    await finish_download(self.client, pod)
                except (Conflict, NotFound):
                    continue
            await asyncio.sleep(0.005)

    async def _kubelet(self, pod):
        if pod.metadata.deletion_timestamp:
            await self.client.delete(core.PODS, key_of(pod), grace=0, uid=pod.metadata.uid)
        elif pod.status.phase == "Pending" and pod.spec.containers[0].image not in self.broken_images:
            conditions = [{"type": "Ready", "status": "True", "lastTransitionTime": format_time(time.time())}]
            number = next(self._addresses)
            ips = [f"10.42.0.{number}", *([f"fd00:42::{number:x}"] if self.dual_stack else ())]
            addresses = {"podIP": ips[0], "podIPs": [{"ip": ip} for ip in ips]}
            status = {"phase": "Running", "conditions": conditions, **addresses}
            await self.client.patch(
                core.PODS, key_of(pod), {"status": status}, kind=STRATEGIC_MERGE_PATCH, subresource="status"
            )

    async def list(self, resource, **options):
        return (await self.client.list(resource, **options)).items

    async def eventually(self, check):
        """Wait until the async function `check` returns a true value, and return that value."""
        return await waiting.until(check, seconds=20, interval=0.01)

    async def quiet(self, seconds=0.3):
        """Wait until there has been no API write for `seconds`, and return all writes so far."""
        while True:
            before = len(self.transport.writes)
            await asyncio.sleep(seconds)
            if len(self.transport.writes) == before:
                return self.transport.writes

    async def rolled_out(self, name="web"):
        """Wait until the Deployment's rollout is complete, and return the Deployment."""

        async def check():
            deployment = await self.client.get(apps.DEPLOYMENTS, Key("default", name))
            status = deployment.status
            goal = deployment.spec.replicas
            done = status.observed_generation == deployment.metadata.generation and (
                (status.replicas or 0)
                == (status.updated_replicas or 0)
                == (status.available_replicas or 0)
                == goal
            )
            return deployment if done else None

        return await self.eventually(check)


@pytest.fixture
def cloud():
    return open_cloud("edge://")


@pytest.fixture
def controller_settings():
    """Return additional ControllerOptions for `control_plane`. A test can parametrize this name."""
    return {}


@pytest.fixture(autouse=True)
def prompt_namespace_deletion(request, monkeypatch):
    """Save the tests that run in real time the delay before a namespace is emptied."""
    if request.node.get_closest_marker("looptime") is None:
        monkeypatch.setattr("edgekube.server.controllers.namespace_deletion.START_DELAY_SECONDS", 0)


@pytest.fixture
async def control_plane(api_server, api_client, api_transport, cloud, controller_settings):
    """Run all controllers and the scheduler against the in-process API server."""
    cluster_logs.CHECK.follow_this_process()
    options = ControllerOptions(
        root_ca="-----BEGIN CERTIFICATE-----\n",
        cluster_cidr="10.42.0.0/16",
        cloud=cloud,
        scheme=api_server.scheme,
        **controller_settings,
    )
    informers = Informers(api_client)
    control_plane = ControlPlane(api_client, api_transport, informers, options)
    scheduler = Scheduler(api_client, informers)
    options = dataclasses.replace(options, placement=scheduler.placement)
    parts = [*build_controllers(api_client, informers, options), scheduler, informers]
    tasks = [asyncio.create_task(part.run()) for part in parts]
    tasks.append(asyncio.create_task(control_plane.kubelet()))
    yield control_plane
    failed = [task.exception() for task in tasks if task.done()]
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert failed == []
