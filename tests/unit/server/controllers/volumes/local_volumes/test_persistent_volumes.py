"""Tests which directories the controller manages, and how a volume follows its PersistentVolume."""

import msgspec
import pytest
from msgspec.structs import replace

from edgekube.api.helpers.persistent_volumes import LOCAL_PATH, PROVISIONED_BY
from edgekube.api.types import core_v1, meta_v1
from edgekube.server.controllers.volumes.local_path_provisioner import RESTORE_FROM
from edgekube.server.controllers.volumes.local_volumes.persistent_volumes import new_local_volume, on_primary
from edgekube.server.controllers.volumes.local_volumes.plan import plan
from tests.support.controllers.local_volumes import (
    CLAIM,
    TIME,
    node,
    persistent_volume,
    roles_in,
    state,
    storage_class,
    volume,
)
from tests.support.tables import cases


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


@pytest.mark.parametrize(("controllers", "expected"), [([], False), ([False], False), ([False, True], True)])
def test_only_a_claim_that_a_pod_controls_loses_its_scheduled_backups(controllers, expected):
    owners = tuple(
        meta_v1.OwnerReference(api_version="v1", kind="Pod", name="db", uid="db", controller=each)
        for each in controllers
    )
    claim = replace(CLAIM, metadata=replace(CLAIM.metadata, owner_references=owners))
    assert new_local_volume(existing(), {}, claim=claim).spec.is_ephemeral is expected


@pytest.mark.parametrize("count", [0, 2])
def test_volume_is_not_managed_unless_it_names_exactly_one_node(count):
    spec = existing().spec
    required = replace(
        spec.node_affinity.required,
        node_selector_terms=spec.node_affinity.required.node_selector_terms * count,
    )
    spec = replace(spec, node_affinity=replace(spec.node_affinity, required=required))
    assert new_local_volume(replace(existing(), spec=spec), {}) is None


def test_volume_forgets_an_earlier_claim_and_the_handover_of_a_replaced_request():
    current = volume(claimNamespace="earlier", handover="first", request={"id": "second", "action": "Move"})
    spec = plan(state(current, persistent=existing())).spec
    assert (spec.claim_namespace, spec.handover) == ("shop", "")


def test_host_path_follows_the_directory_of_the_primary():
    spec = replace(existing().spec, local=None, host_path=core_v1.HostPathVolumeSource(path="/earlier"))
    updated = on_primary(state(persistent=replace(existing(), spec=spec)))
    assert updated.spec.host_path.path == "/ssd/pvc-1_shop_db"


@cases(
    "annotations, expected",
    {
        "empty": ({}, ("Empty", "", "", "")),
        "restored": ({RESTORE_FROM: "pvc-0/ab12"}, ("Backup", "pvc-0", "ab12", TIME)),
    },
)
def test_new_volume_starts_empty_unless_it_names_a_backup(annotations, expected):
    meta = persistent_volume().metadata
    meta = replace(meta, annotations={**meta.annotations, **annotations}, creation_timestamp=TIME)
    spec = new_local_volume(replace(persistent_volume(), metadata=meta), {}).spec
    assert (spec.source.type, spec.source.volume, spec.source.backup, spec.restored_at) == expected


def requiring(key, operator):
    term = {"matchExpressions": [{"key": key, "operator": operator, "values": ["host"]}]}
    return msgspec.convert({"required": {"nodeSelectorTerms": [term]}}, core_v1.VolumeNodeAffinity)


@cases(
    "changes, roles",
    {
        "hostname label": ({"node_affinity": requiring("kubernetes.io/hostname", "In")}, {"b": "Primary"}),
        "excluded host": ({"node_affinity": requiring("kubernetes.io/hostname", "NotIn")}, None),
        "other label": ({"node_affinity": requiring("zone", "In")}, None),
        "no affinity": ({"node_affinity": None}, None),
        "no directory": ({"local": None}, None),
    },
)
def test_existing_directory_is_managed_only_on_the_host_that_it_requires(changes, roles):
    nodes = {"b": node("b", labels={"kubernetes.io/hostname": "host"})}
    found = new_local_volume(replace(existing(), spec=replace(existing().spec, **changes)), nodes)
    assert (found and roles_in(found.spec)) == roles


@pytest.mark.parametrize(("primary", "is_updated"), [("b", True), ("removed", False)])
def test_node_affinity_follows_only_a_primary_that_exists(primary, is_updated):
    current = volume(roles={"a": "Standby", primary: "Primary"})
    assert bool(on_primary(state(current, persistent=existing()))) is is_updated
