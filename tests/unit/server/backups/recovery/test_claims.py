"""Tests which data a restored claim gets."""

import pytest
from msgspec.structs import replace

from edgekube.api.edge.backups import Backup
from edgekube.api.edge.local_volumes import VolumeSource
from edgekube.api.errors import BadRequest
from edgekube.server.backups.recovery.claims import Storage, plan_data
from edgekube.server.controllers.volumes.local_volumes.persistent_volumes import new_local_volume
from tests.support.controllers.local_volumes import CLAIM, TIME, node, persistent_volume, volume

BACKUP = Backup(id="abc", time=TIME, volume="pvc-1", claim_namespace="shop", claim_name="db", node="b")
NODES = {name: node(name) for name in "ab"}


def select(claim=CLAIM, *, backups=(), prefers_backups=False, **storage):
    storage = Storage(**{"local": {}, "persistent": {}, "classes": {}, "nodes": NODES} | storage)
    data, _ = plan_data(
        [claim], storage, backups=backups, prefers_backups=prefers_backups, node="", namespace_uid="1"
    )
    return data.get("db")


@pytest.mark.parametrize(
    "place",
    [{"backups": [BACKUP]}, {"local": {"pvc-1": volume()}}, {"persistent": {"pvc-1": persistent_volume()}}],
)
def test_claim_that_names_the_volume_of_another_namespace_gets_no_data(place):
    assert select(**place)
    assert not select(replace(CLAIM, metadata=replace(CLAIM.metadata, namespace="other")), **place)


def test_retained_data_is_preferred_unless_an_earlier_time_is_requested():
    both = {"backups": [BACKUP], "local": {"pvc-1": volume()}}
    assert select(**both).persistent.metadata.name == "pvc-1"
    assert select(**both, prefers_backups=True).persistent.metadata.name != "pvc-1"


def test_volume_from_a_backup_is_never_empty_and_returns_only_to_its_own_node():
    spec = new_local_volume(select(backups=[BACKUP]).persistent, NODES).spec
    assert spec.source == VolumeSource(type="Backup", volume="pvc-1", backup="abc")
    assert spec.placements[0].node == "b"
    with pytest.raises(BadRequest, match="--to"):
        select(backups=[BACKUP], nodes={"a": node("a")})


@pytest.mark.parametrize(
    ("nodes", "warns"), [(NODES, False), ({"a": node("a", ready=False)}, True), ({}, True)]
)
def test_owner_is_warned_if_the_retained_data_is_unreachable(nodes, warns):
    storage = Storage(local={"pvc-1": volume()}, persistent={}, classes={}, nodes=nodes)
    _, warnings = plan_data([CLAIM], storage, backups=(), prefers_backups=False, node="", namespace_uid="1")
    assert any("lacks the last writes" in each for each in warnings) == warns
