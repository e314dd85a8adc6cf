"""Tests that Secrets and volumes are sent only to the nodes that need them."""

from unittest.mock import Mock

import msgspec
import pytest

from edgekube.api.kinds.core_v1 import NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, SECRETS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.client.control.object_cache import ObjectCache
from edgekube.server.hub.downlink.node_objects import NodeObjects
from tests.support.fixed_objects import DELETED, FixedObjects, changed, named

POD = named(
    "web",
    "a",
    spec={
        "containers": [],
        "nodeName": "pi",
        "imagePullSecrets": [{"name": "pull"}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
    },
)
VOLUME = named(
    "pv",
    spec={
        "claimRef": {"namespace": "a", "name": "data", "uid": "uid-data"},
        "csi": {
            "driver": "nas",
            "volumeHandle": "1",
            "nodePublishSecretRef": {"namespace": "b", "name": "nas"},
        },
    },
)


def sent(objects, node, plural):
    return {f"{ref.namespace}/{ref.name}" for ref in objects.versions(node) if ref.path.endswith(plural)}


@pytest.mark.parametrize("difference", [None, "namespace", "name", "uid"])
async def test_node_gets_the_secrets_of_its_pods_and_of_volumes_that_are_bound_to_their_claims(difference):
    volume = changed(VOLUME, {f"spec.claimRef.{difference}": "other"} if difference else {})
    secrets = [(SECRETS, named(name, namespace)) for name in ("pull", "nas") for namespace in "ab"]
    informers = FixedObjects(
        (PODS, POD),
        (PERSISTENT_VOLUME_CLAIMS, named("data", "a", spec={"volumeName": "pv"})),
        (PERSISTENT_VOLUMES, volume),
        (LOCAL_VOLUMES, named("pv", spec={})),
        *secrets,
    ).informers()
    objects = NodeObjects(informers, Mock(), cron_pods=ObjectCache())
    assert sent(objects, "pi", "secrets") == ({"a/pull"} if difference else {"a/pull", "b/nas"})
    assert sent(objects, "pi", "localvolumes") == (set() if difference else {"/pv"})
    assert not sent(objects, "other", ("secrets", "volumes", "pods"))
    informers.of(PODS).set(msgspec.convert(POD | {"spec": {"nodeName": "pi"}}, PODS.type))
    assert not sent(objects, "pi", "secrets")


@pytest.mark.parametrize(("holder", "expected"), [("pi", {"/pv"}), ("other", set()), (None, set())])
async def test_deleted_volume_is_sent_only_to_the_node_with_its_data(holder, expected):
    term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [holder]}]}
    spec = {
        "persistentVolumeReclaimPolicy": "Delete",
        "hostPath": {"path": "/data"},
        "nodeAffinity": holder and {"required": {"nodeSelectorTerms": [term]}},
    }
    volume = changed(
        named("pv", spec=spec, status={"phase": "Released"}),
        DELETED | {"metadata.finalizers": ["edgekube.io/local-path"]},
    )
    node = changed(named("pi"), {"metadata.labels.kubernetes.io/hostname": "pi"})
    informers = FixedObjects((NODES, node), (PERSISTENT_VOLUMES, volume)).informers()
    assert (
        sent(NodeObjects(informers, Mock(), cron_pods=ObjectCache()), "pi", "persistentvolumes") == expected
    )


@pytest.mark.parametrize(("role", "expected"), [("Standby", {"a/pull"}), ("Retired", set())])
async def test_standby_gets_only_the_pull_secrets_of_the_pod(role, expected):
    spec = {
        "claimNamespace": "a",
        "placements": [{"node": "pi", "path": "/v", "role": role}],
        "standbyImages": {"id": "standby", "images": ["db"], "pullSecrets": ["pull"]},
    }
    secrets = [(SECRETS, named(name, namespace)) for name in ("pull", "nas") for namespace in "ab"]
    objects = NodeObjects(
        FixedObjects(*secrets, (LOCAL_VOLUMES, named("pv", spec=spec))).informers(),
        Mock(),
        cron_pods=ObjectCache(),
    )
    assert (sent(objects, "pi", "secrets"), sent(objects, "other", "secrets")) == (expected, set())
