"""Tests the lookup of the Secrets and ConfigMaps that a pod or PersistentVolume references.

The expected fields are those of Kubernetes' VisitPodSecretNames.
"""

import msgspec
import pytest

from edgekube.api.helpers.pod_references import (
    persistent_volume_secrets,
    pod_config_map_names,
    pod_secret_names,
)
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from tests.support.pods import build_pod

SECRET = {"name": "secret"}
VOLUMES_WITH_CREDENTIALS = {
    "azureFile": {"shareName": "share", "secretName": "secret"},
    "cephfs": {"monitors": ["monitor"], "secretRef": SECRET},
    "cinder": {"volumeID": "id", "secretRef": SECRET},
    "csi": {"driver": "driver", "volumeHandle": "handle", "nodePublishSecretRef": SECRET},
    "flexVolume": {"driver": "driver", "secretRef": SECRET},
    "iscsi": {"iqn": "iqn", "lun": 0, "targetPortal": "portal", "secretRef": SECRET},
    "rbd": {"image": "image", "monitors": ["monitor"], "secretRef": SECRET},
    "scaleIO": {"gateway": "gateway", "system": "system", "secretRef": SECRET},
    "storageos": {"secretRef": SECRET},
}
CLAIM = {"namespace": "apps", "name": "data"}


def pod_with(**spec):
    return build_pod("web", {"containers": [], **spec})


def volume_with(**spec):
    return msgspec.convert({"metadata": {"name": "disk"}, "spec": spec}, core_v1.PersistentVolume)


@pytest.mark.parametrize("field", ["initContainers", "containers", "ephemeralContainers"])
def test_secret_and_config_map_env_references_are_found_in_every_type_of_container(field):
    container = {
        "name": "app",
        "envFrom": [{"secretRef": {"name": "all-secret"}}, {"configMapRef": {"name": "all-config"}}],
        "env": [
            {"name": "A", "valueFrom": {"secretKeyRef": {"name": "one-secret", "key": "a"}}},
            {"name": "B", "valueFrom": {"configMapKeyRef": {"name": "one-config", "key": "b"}}},
        ],
    }
    pod = pod_with(**{field: [container]})
    assert pod_secret_names(pod) == {"all-secret", "one-secret"}
    assert pod_config_map_names(pod) == {"all-config", "one-config"}


def test_pod_references_to_secrets_and_config_maps_are_found_in_volumes_and_image_pull_secrets():
    sources = [{"secret": {"name": "projected-secret"}}, {"configMap": {"name": "projected-config"}}]
    pod = pod_with(
        imagePullSecrets=[{"name": "pull"}, {"name": ""}],
        volumes=[
            {"name": "a", "secret": {"secretName": "secret"}},
            {"name": "b", "configMap": {"name": "config"}},
            {"name": "c", "projected": {"sources": sources}},
        ],
    )
    assert pod_secret_names(pod) == {"pull", "secret", "projected-secret"}
    assert pod_config_map_names(pod) == {"config", "projected-config"}


@pytest.mark.parametrize("volume_type", VOLUMES_WITH_CREDENTIALS)
def test_secrets_with_volume_credentials_are_found_in_pods_and_bound_persistent_volumes(volume_type):
    source = {volume_type: VOLUMES_WITH_CREDENTIALS[volume_type]}
    assert pod_secret_names(pod_with(volumes=[{"name": "data", **source}])) == {"secret"}
    assert persistent_volume_secrets(volume_with(claimRef=CLAIM, **source)) == {Key("apps", "secret")}
    assert persistent_volume_secrets(volume_with(**source)) == set()


def test_secrets_that_a_node_needs_for_a_volume_exclude_csi_controller_secrets():
    steps = ("nodeStage", "nodeExpand", "controllerPublish", "controllerExpand")
    references = {f"{step}SecretRef": {"namespace": "storage", "name": step} for step in steps}
    volume = volume_with(claimRef=CLAIM, csi={"driver": "driver", "volumeHandle": "handle", **references})
    assert persistent_volume_secrets(volume) == {Key("storage", "nodeStage"), Key("storage", "nodeExpand")}


@pytest.mark.parametrize(("namespace", "is_readable"), [("apps", True), ("kube-system", False)])
def test_no_reference_gives_a_node_the_key_of_the_backups(namespace, is_readable):
    secret = {"namespace": namespace, "name": "edgekube-backups"}
    pod = {"metadata": secret, "spec": {"containers": [], "imagePullSecrets": [secret]}}
    volume = volume_with(claimRef=CLAIM, cinder={"volumeID": "id", "secretRef": secret})
    assert bool(pod_secret_names(msgspec.convert(pod, core_v1.Pod))) == is_readable
    assert bool(persistent_volume_secrets(volume)) == is_readable
