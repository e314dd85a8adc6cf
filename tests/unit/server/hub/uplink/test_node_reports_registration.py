"""Tests for the taints in a node's first report, and for the volume Secrets that a node receives."""

import msgspec

from edgekube.api.helpers.node_labels import AGENT_LABELS, ZONE
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.server.hub.uplink.node_reports import MAX_TAINTS, metadata_patch
from tests.support.hub.objects import node_object
from tests.support.waiting import until


async def test_taints_from_the_agent_are_applied_only_when_the_node_first_registers(cluster):
    async with cluster.hub_running(), cluster.node_running() as link:
        for key in ("first", "second"):
            spec = core_v1.NodeSpec(taints=(core_v1.Taint(key=key, effect="NoSchedule"),))
            link.reporter.node_status(msgspec.structs.replace(node_object(), spec=spec))
            await until(lambda: link.unconfirmed == 0)
        taints = (await cluster.client.get(core.NODES, Key("", "n1"))).spec.taints
        assert {taint.key for taint in taints} & {"first", "second"} == {"first"}


async def test_pvc_that_names_a_volume_bound_to_another_pvc_does_not_expose_the_secret_of_that_volume(
    cluster,
):
    async def create(kind, name, **tree):
        meta = {"name": name, "namespace": "default" if kind.namespaced else ""}
        await cluster.client.create(kind, msgspec.convert({"metadata": meta, **tree}, kind.type))

    size = {"storage": "1Gi"}
    modes = {"accessModes": ["ReadWriteOnce"]}
    for name, owner in (("own", "default"), ("foreign", "bank")):
        csi = {
            "driver": "smb",
            "volumeHandle": name,
            "nodeStageSecretRef": {"name": name, "namespace": "default"},
        }
        await create(core.SECRETS, name)
        spec = {"capacity": size, "csi": csi, "claimRef": {"name": name, "namespace": owner}}
        await create(core.PERSISTENT_VOLUMES, name, spec=modes | spec)
        await create(
            core.PERSISTENT_VOLUME_CLAIMS,
            name,
            spec=modes | {"volumeName": name, "resources": {"requests": size}},
        )
    volumes = [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in ("own", "foreign")]
    await create(
        core.PODS,
        "web",
        spec={"nodeName": "n1", "containers": [{"name": "c", "image": "x"}], "volumes": volumes},
    )
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: link.cache.pods.get(Key("default", "web")))
        assert [secret.metadata.name for secret in link.cache.secrets] == ["own"]


async def test_repeated_node_registration_does_not_accumulate_taints(cluster):
    reset_registration = {"metadata": {"annotations": {AGENT_LABELS: None}}}
    async with cluster.hub_running(), cluster.node_running() as link:
        for attempt in range(4):
            taints = tuple(
                core_v1.Taint(key=f"t{attempt}-{n}", effect="NoSchedule") for n in range(MAX_TAINTS)
            )
            link.reporter.node_status(
                msgspec.structs.replace(node_object(), spec=core_v1.NodeSpec(taints=taints))
            )
            await until(lambda: link.unconfirmed == 0)
            node = await cluster.client.patch(core.NODES, Key("", "n1"), reset_registration)
        assert len(node.spec.taints) < 2 * MAX_TAINTS


def test_no_report_sets_the_zone():
    report = meta_v1.ObjectMeta(labels={ZONE: "north", "room": "3"})
    registered = meta_v1.ObjectMeta(annotations={AGENT_LABELS: ""})
    assert metadata_patch(meta_v1.ObjectMeta(), report)["labels"] == {"room": "3"}
    assert metadata_patch(registered, report)["labels"] == {"room": "3"}
