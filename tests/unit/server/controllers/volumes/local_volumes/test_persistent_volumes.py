"""Tests which directories the controller manages, and how a volume follows its PersistentVolume."""

import pytest
from msgspec.structs import replace

from edgekube.api.helpers.persistent_volumes import LOCAL_PATH, PROVISIONED_BY
from edgekube.server.controllers.volumes.local_volumes.persistent_volumes import new_local_volume
from edgekube.server.controllers.volumes.local_volumes.plan import plan
from tests.support.controllers.local_volumes import (
    TIME,
    node,
    persistent_volume,
    roles_in,
    state,
    storage_class,
    volume,
)


def existing(*, provisioner=LOCAL_PATH, **metadata):
    created = persistent_volume()
    return replace(
        created, metadata=replace(created.metadata, annotations={PROVISIONED_BY: provisioner}, **metadata)
    )


@pytest.mark.parametrize(
    "change", [{"provisioner": "other"}, {"name": "photos"}, {"deletion_timestamp": TIME}]
)
def test_only_the_directories_of_the_provisioner_are_managed(change):
    assert new_local_volume(existing(), {}).spec.source.type == "Existing"
    assert new_local_volume(existing(**change), {}) is None


def test_node_cannot_attract_a_volume_with_its_hostname_label():
    nodes = {"0": node("0", labels={"kubernetes.io/hostname": "a"}), "a": node("a")}
    assert roles_in(new_local_volume(existing(), nodes).spec) == {"a": "Primary"}


@pytest.mark.parametrize(("parameter", "copies"), [("3", 3), ("many", 2)])
def test_invalid_storage_class_does_not_reduce_the_copies(parameter, copies):
    found = state(persistent=existing(), storage_class=storage_class(parameters={"copies": parameter}))
    assert plan(found).spec.copies == copies


@pytest.mark.parametrize(("report", "role"), [("Ready", "Retired"), ("Missing", "Standby")])
def test_no_copy_is_released_while_the_primary_lacks_the_data(report, role):
    found = state(volume(copies=1, reports={"a": {"state": report}}), persistent=existing())
    assert roles_in(plan(found).spec)["b"] == role


def test_volume_that_is_created_again_withdraws_all_deletions():
    spec = plan(state(volume(roles={"a": "Deleted", "b": "Deleted"}), persistent=existing())).spec
    assert (roles_in(spec), spec.epoch) == ({"a": "Primary", "b": "Retired"}, 20)
