"""Tests the explanation of why a static volume is not bound."""

import msgspec
import pytest

from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.server.health.claim_failures import binding_failure

COMMON = {"accessModes": ["ReadWriteOnce"], "storageClassName": "manual"}
OLD = {"namespace": "shop", "name": "data", "uid": "old"}
ELSEWHERE = {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "a", "operator": "Exists"}]}]}}


def explain(offer, request=(), phase="Available"):
    spec = COMMON | {"capacity": {"storage": "2Gi"}} | offer
    volume = {"metadata": {"name": "pv"}, "spec": spec, "status": {"phase": phase}}
    spec = COMMON | {"resources": {"requests": {"storage": "2Gi"}}} | dict(request)
    claim = msgspec.convert({"metadata": OLD | {"uid": "new"}, "spec": spec}, core_v1.PersistentVolumeClaim)
    volumes = ObjectCache([msgspec.convert(volume, core_v1.PersistentVolume)])
    return binding_failure(claim, volumes, classes=ObjectCache(), nodes=[core_v1.Node()])


@pytest.mark.parametrize(
    ("text", "offer", "needs"),
    [
        ("too small", {"capacity": {"storage": "2G"}}, {}),
        ("accessMode", {"accessModes": ["ReadWriteMany"]}, {}),
        ("volumeMode", {"volumeMode": "Block"}, {}),
        ("storageClassName", {"storageClassName": "nfs"}, {}),
        ("volumeAttributesClassName", {"volumeAttributesClassName": "a"}, {}),
        ("another claim", {"claimRef": {"namespace": "shop", "name": "other"}}, {"volumeName": "pv"}),
        ("nodeAffinity", {"nodeAffinity": ELSEWHERE}, {}),
        ("selector", {}, {"selector": {"matchLabels": {"a": "b"}}}),
        ("dataSource", {}, {"dataSource": {"kind": "A", "name": "a"}}),
    ],
)
def test_message_names_the_field_that_does_not_match(text, offer, needs):
    assert text in explain(offer, needs).message


def test_matching_or_unrelated_volume_is_not_blamed():
    assert explain({}) is None
    assert explain({"storageClassName": "nfs", "capacity": {"storage": "1Ti"}}) is None


def test_released_volume_is_offered_only_to_its_own_namespace():
    assert '"uid":null' in explain({"claimRef": OLD}, phase="Released").command
    assert "patch" not in explain({"claimRef": OLD | {"namespace": "bank"}}, phase="Released").command
