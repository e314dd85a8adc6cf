"""Tests that the controller applies the templates of workloads that have no pod."""

import dataclasses
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from edgekube.api.errors import Forbidden
from edgekube.api.kinds.apps_v1 import DEPLOYMENTS, STATEFUL_SETS
from edgekube.api.kinds.batch_v1 import CRON_JOBS, JOBS
from edgekube.api.kinds.core_v1 import (
    NODES,
    PERSISTENT_VOLUME_CLAIMS,
    PERSISTENT_VOLUMES,
    PODS,
    SERVICE_ACCOUNTS,
)
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.kinds.resource_v1 import RESOURCE_CLAIM_TEMPLATES
from edgekube.api.resource import Key
from edgekube.api.types import apps_v1, batch_v1, resource_v1
from edgekube.server.controllers.volumes.local_volumes import controller
from edgekube.server.controllers.volumes.local_volumes.next_pods import NextPods
from tests.support.controllers.local_volumes import (
    CLAIM,
    node,
    persistent_volume,
    roles_in,
    volume,
)
from tests.support.controllers.offline_context import offline_context, record_writes
from tests.support.controllers.placement import placement_of
from tests.support.tables import cases

KEY = Key("", "pvc-1")
NAME = "data-db-0"
META = {"name": "db", "namespace": "shop", "uid": "db"}


def workloads(**spec):
    plain = {"containers": [{"name": "db", "image": "db"}], **spec}
    template = {"spec": plain | {"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": NAME}}]}}
    stateful = {
        "selector": {},
        "template": {"spec": plain},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
    }
    specs = {
        DEPLOYMENTS: (apps_v1.Deployment, {"selector": {}, "template": template}),
        STATEFUL_SETS: (apps_v1.StatefulSet, stateful),
        CRON_JOBS: (
            batch_v1.CronJob,
            {"schedule": "@daily", "jobTemplate": {"spec": {"template": template}}},
        ),
    }
    return {
        resource: msgspec.convert({"metadata": META, "spec": each}, kind)
        for resource, (kind, each) in specs.items()
    }


class Cluster:
    """A volume on the node a that needs a standby. Admission adds the fields in `added` to each pod."""

    def __init__(self, monkeypatch, resource, **spec):
        persistent = persistent_volume()
        persistent = replace(
            persistent,
            metadata=replace(persistent.metadata, annotations={}),
            spec=replace(persistent.spec, claim_ref=replace(persistent.spec.claim_ref, name=NAME)),
        )
        self.context = offline_context(
            {
                LOCAL_VOLUMES: [volume(claimName=NAME, placements=volume().spec.placements[:1])],
                PERSISTENT_VOLUMES: [persistent],
                PERSISTENT_VOLUME_CLAIMS: [replace(CLAIM, metadata=replace(CLAIM.metadata, name=NAME))],
                NODES: [node("a"), node("b"), node("c", labels={"trusted": "yes"})],
                resource: [workloads(**spec)[resource]],
            }
        )
        self.added = {}
        self.volumes = self.context.informers.of(LOCAL_VOLUMES)
        self.context.client.create.side_effect = lambda _, pod, **_options: replace(
            pod, spec=replace(pod.spec, **self.added)
        )
        record_writes(monkeypatch, controller).update.side_effect = self._store
        self.reconciler = controller.LocalVolumeReconciler(self.context)

    def _store(self, updated, **_options):
        version = str(int(updated.metadata.resource_version) + 1)
        updated = replace(updated, metadata=replace(updated.metadata, resource_version=version))
        self.volumes.set(updated)
        return updated

    async def standbys(self, steps=2):
        for _ in range(steps):
            await self.reconciler.reconcile(KEY)
        return set(roles_in(self.volumes.get(KEY).spec)) - {"a"}


@pytest.mark.parametrize("resource", workloads(), ids=lambda resource: resource.kind)
async def test_template_decides_about_the_standby(monkeypatch, resource):
    assert await Cluster(monkeypatch, resource).standbys() == {"b"}
    assert await Cluster(monkeypatch, resource, nodeSelector={"trusted": "yes"}).standbys() == {"c"}


async def test_admission_runs_again_just_before_a_node_gets_data(monkeypatch):
    cluster = Cluster(monkeypatch, DEPLOYMENTS)
    assert not await cluster.standbys(steps=1)
    cluster.added = {"node_selector": {"trusted": "yes"}}
    assert await cluster.standbys() == {"c"}


async def test_rejected_template_alone_allows_no_node(monkeypatch):
    cluster = Cluster(monkeypatch, DEPLOYMENTS)
    cluster.context.client.create.side_effect = Forbidden("the webhook is down")
    assert not await cluster.standbys()


async def test_standby_has_the_devices_of_a_driver(monkeypatch):
    cluster = Cluster(
        monkeypatch, DEPLOYMENTS, resourceClaims=[{"name": "gpu", "resourceClaimTemplateName": "db"}]
    )
    request = {
        "name": "gpu",
        "exactly": {"deviceClassName": "db", "allocationMode": "ExactCount", "count": 1},
    }
    template = {"metadata": META, "spec": {"spec": {"devices": {"requests": [request]}}}}
    informers = cluster.context.informers
    informers.of(RESOURCE_CLAIM_TEMPLATES).set(msgspec.convert(template, resource_v1.ResourceClaimTemplate))
    pool = {"name": "c", "generation": 1, "resourceSliceCount": 1}
    offer = {"driver": "gpu", "nodeName": "c", "pool": pool, "devices": [{"name": "gpu"}]}
    placement = placement_of(informers.of(NODES))
    devices = placement.snapshot.devices
    devices.class_changed(None, msgspec.convert({"metadata": META, "spec": {}}, resource_v1.DeviceClass))
    devices.slice_changed(None, msgspec.convert({"metadata": META, "spec": offer}, resource_v1.ResourceSlice))
    cluster.context.options.placement.side_effect = lambda: placement
    assert await cluster.standbys() == {"c"}


async def test_pod_is_pinned_only_if_its_creator_has_named_the_node(api_client):
    namespace = Key("default", "")
    await api_client.post(SERVICE_ACCOUNTS, namespace, "", {"metadata": {"name": "default"}})
    for name, spec in (("pinned", {"nodeName": "a"}), ("bound", {})):
        tree = {"metadata": {"name": name}, "spec": {"containers": [{"name": "db", "image": "db"}], **spec}}
        await api_client.post(PODS, namespace, "", tree)
    binding = {"metadata": {"name": "bound"}, "target": {"kind": "Node", "name": "a"}}
    await api_client.post(PODS, Key("default", "bound"), "binding", binding)
    next_pods = NextPods(dataclasses.replace(offline_context({}), client=api_client))
    await next_pods.find_pinned(KEY, (await api_client.list(PODS)).items)
    assert [pod.metadata.name for pod in next_pods.admitted(KEY)] == ["pinned"]


def admitting(objects, **options):
    context = offline_context(objects, **options)
    context.client.create.side_effect = lambda _, draft, **_options: draft
    return context


async def admit(next_pods, claim=NAME):
    await next_pods.admit(KEY, Key("shop", claim))
    return next_pods.admitted(KEY)


async def test_dry_run_creates_no_pod_and_expires_with_its_template_or_after_five_minutes():
    tick = Mock(return_value=1000)
    context = admitting({}, tick=tick)
    next_pods = NextPods(context)
    for zone in ("north", "south"):
        context.informers.of(DEPLOYMENTS).set(workloads(nodeSelector={"zone": zone})[DEPLOYMENTS])
        assert [each.spec.node_selector for each in await admit(next_pods)] == [{"zone": zone}]
    assert context.client.create.call_args.kwargs["dry_run"]
    context.client.create.side_effect = Forbidden("the policy has changed")
    for now, counts in ((1299, (1, 0)), (1300, (0, 1))):
        tick.return_value = now
        assert (len(await admit(next_pods)), len(next_pods.rejected(KEY))) == counts


@cases(
    "owner, conditions, count",
    {
        "new": ({}, {}, 1),
        "suspended": ({}, {"Suspended": "True", "Failed": "False"}, 1),
        "complete": ({}, {"Suspended": "False", "Complete": "True"}, 0),
        "run of a CronJob": ({"kind": "CronJob", "controller": True}, {}, 0),
        "only owned by a CronJob": ({"kind": "CronJob"}, {}, 1),
        "controlled by an operator": ({"kind": "Database", "controller": True}, {}, 1),
    },
)
async def test_job_has_a_next_pod_unless_it_has_finished_or_belongs_to_a_cron_job(owner, conditions, count):
    owners = [{"apiVersion": "v1", "name": "db", "uid": "1", **owner}] if owner else []
    tree = {
        "metadata": META | {"ownerReferences": owners},
        "spec": workloads()[CRON_JOBS].spec.job_template.spec,
        "status": {"conditions": [{"type": kind, "status": status} for kind, status in conditions.items()]},
    }
    assert len(await admit(NextPods(admitting({JOBS: [msgspec.convert(tree, batch_v1.Job)]})))) == count


@cases(
    "claim, expected",
    {
        "claim of a replica": ("data-db-2", {"data-db-2", "shared"}),
        "claim of all replicas": ("shared", {"data-db-0", "shared"}),
        "similar name": ("data-db-old", set()),
    },
)
async def test_claim_of_a_stateful_set_is_tied_to_the_lasting_claims_of_its_replica(claim, expected):
    volumes = [
        {"name": "shared", "persistentVolumeClaim": {"claimName": "shared"}},
        {"name": "scratch", "ephemeral": {}},
    ]
    next_pods = NextPods(offline_context({STATEFUL_SETS: [workloads(volumes=volumes)[STATEFUL_SETS]]}))
    assert {each.name for each in next_pods.claims_beside(Key("shop", claim))} == expected


async def test_change_of_a_template_causes_a_reconcile(monkeypatch):
    monkeypatch.setattr(controller, "Controller", Mock())
    cluster = Cluster(monkeypatch, STATEFUL_SETS)
    cache = cluster.context.informers.of(STATEFUL_SETS)
    watches = (call.args for call in cluster.reconciler.controller.watch.mock_calls)
    assert [keys_of(*cache) for watched, keys_of in watches if watched is cache] == [[KEY]]
