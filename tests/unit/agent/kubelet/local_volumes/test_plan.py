"""Tests when a node may use, replace or delete its data of a volume."""

from pathlib import Path

from edgekube.agent.kubelet.local_volumes.disk import DiskState, Identity
from edgekube.agent.kubelet.local_volumes.origin import Origin
from edgekube.agent.kubelet.local_volumes.plan import (
    Outcome,
    Step,
    has_obsolete_copies,
    missed_restores,
    needs_conversion,
    plan,
    refusal,
    size_to_report,
)
from edgekube.api.edge.local_volumes import (
    LocalVolumeSpec,
    RestoredSibling,
    VolumePlacement,
    VolumeReview,
    VolumeSource,
    VolumeTransition,
)
from tests.support.controllers.local_volumes import volume
from tests.support.tables import cases

SSD = Path("/ssd")


def disk(epoch=0, *, incoming="", **fields):
    identity = Identity(volume="pv", epoch=epoch, incoming=incoming) if epoch else None
    return DiskState(identity=identity, **{"has_directory": True, "has_private_dir": True} | fields)


def spec(source="", oldest=0, *, epoch=5, **fields):
    return LocalVolumeSpec(
        epoch=epoch, source=VolumeSource(type=source, epoch=oldest) if source else None, **fields
    )


def placed(role):
    return VolumePlacement(node="a", path="/ssd/pv", role=role)


def decide(wanted, role, found, **options):
    result = plan(wanted, placed(role), disk=found, **options)
    return result if isinstance(result, Step) else "active" if result.is_active else result.state


@cases(
    "wanted, found, expected",
    {
        "current": (spec(), disk(5), "active"),
        "copied to another disk": (spec(), disk(5, was_copied=True), Step.ADOPT),
        "detached image": (spec(), disk(5, needs_mount=True), Step.MOUNT),
        "detached image to adopt": (spec("Existing"), disk(4, needs_mount=True), Step.MOUNT),
        "restore does not need the old image": (spec("Backup"), disk(4, needs_mount=True), Step.INSTALL),
        "outdated": (spec(), disk(4), "Missing"),
        "gone": (spec(), DiskState(), "Missing"),
        "emptied": (spec(), disk(5, was_recreated=True), "Missing"),
        "unmounted": (spec(), disk(5, unmounted=SSD), "Missing"),
        "no identity": (spec(epoch=1), disk(), "Missing"),
        "damaged identity": (spec(), disk(is_identity_damaged=True), "Missing"),
        "damaged identity in the first epoch": (spec(epoch=1), disk(is_identity_damaged=True), Step.ADOPT),
        "new": (spec("Empty"), DiskState(), Step.INSTALL),
        "new on an unmounted disk": (spec("Empty"), DiskState(unmounted=SSD), "Pending"),
        "lost after its creation": (spec("Empty"), disk(5, has_directory=False), "Missing"),
        "empty start": (spec("Empty"), disk(4), Step.INSTALL),
        "restore": (spec("Backup", 4), disk(4), Step.INSTALL),
        "restore is not repeated": (spec("Backup"), disk(5), "active"),
        "existing": (spec("Existing", 4), disk(4), Step.ADOPT),
        "existing is too old": (spec("Existing", 4), disk(3), "Missing"),
        "existing is gone": (spec("Existing"), DiskState(), "Missing"),
        "existing was emptied": (spec("Existing"), disk(4, was_recreated=True), "Missing"),
        "set aside": (spec("Existing", 4), disk(4, has_directory=False, can_take_back=True), Step.TAKE_BACK),
        "set aside and too old": (
            spec("Existing", 4),
            disk(3, has_directory=False, can_take_back=True),
            "Missing",
        ),
        "set aside in this epoch": (
            spec("Existing"),
            disk(5, has_directory=False, can_take_back=True),
            "Missing",
        ),
        "move ignores old data": (spec("Standby"), disk(4), Step.INSTALL),
        "failover ignores old data": (spec("Standby", 4), disk(3), Step.INSTALL),
        "failover keeps newer data": (spec("Standby", 4), disk(4), Step.ADOPT),
        "interrupted installation": (
            spec(),
            disk(5, incoming="x", can_cancel_install=True),
            Step.FINISH_INSTALL,
        ),
        "abandoned installation": (
            spec(),
            disk(4, incoming="x", can_cancel_install=True),
            Step.CANCEL_INSTALL,
        ),
        "abandoned too late": (spec(), disk(4, incoming="x"), Step.FINISH_INSTALL),
    },
)
def test_primary_uses_only_the_data_that_its_epoch_names(wanted, found, expected):
    assert decide(wanted, "Primary", found) == expected


@cases(
    "role, found, expected",
    {
        "deleted": ("Deleted", disk(5, has_private_dir=False), Step.DELETE),
        "deleted copies": ("Deleted", disk(6, has_directory=False), Step.DELETE),
        "deleted and gone": ("Deleted", DiskState(), "Deleted"),
        "deleted during an installation": (
            "Deleted",
            disk(5, incoming="x", can_cancel_install=True),
            Step.CANCEL_INSTALL,
        ),
        "deleted but newer": ("Deleted", disk(6), "Pending"),
        "deleted but unmounted": ("Deleted", DiskState(unmounted=SSD), "Pending"),
        "retired": ("Retired", disk(4), Step.SET_ASIDE),
        "retired and done": ("Retired", disk(4, has_directory=False), "SetAside"),
        "retired but newer": ("Retired", disk(6), "Pending"),
        "former primary": ("Standby", disk(4), Step.SET_ASIDE),
        "standby": ("Standby", disk(has_directory=False), "active"),
        "standby but newer": ("Standby", disk(6), "Ready"),
        "new standby": ("Standby", DiskState(), Step.CREATE_PRIVATE_DIR),
        "unmounted standby": ("Standby", DiskState(unmounted=SSD), "Pending"),
    },
)
def test_other_nodes_keep_their_data_unless_the_server_knowingly_deletes_it(role, found, expected):
    assert decide(spec(), role, found) == expected


@cases(
    "wanted, role, epoch, expected",
    {
        "settled": (spec(), "Primary", 5, True),
        "standby": (spec(), "Standby", 5, False),
        "review": (spec(review=VolumeReview()), "Primary", 5, False),
        "data is missing": (spec(), "Primary", 4, False),
        "restore can be reverted": (spec("Backup"), "Primary", 5, False),
        "transition": (
            spec(transition=VolumeTransition(action="Move", from_node="b", to_node="a")),
            "Primary",
            5,
            False,
        ),
    },
)
def test_copies_are_obsolete_only_on_a_settled_primary_with_data(wanted, role, epoch, expected):
    assert has_obsolete_copies(wanted, placed(role), disk=disk(epoch, has_copy=True)) is expected


@cases(
    "wanted, role, found, expected",
    {
        "takeover": (spec("Standby"), "Primary", disk(4), "Pending"),
        "finished takeover": (spec("Standby"), "Primary", disk(5), "active"),
        "lost data": (spec(), "Primary", DiskState(), "Missing"),
        "standby": (spec("Backup"), "Standby", disk(has_directory=False), "active"),
    },
)
def test_promise_prevents_only_a_takeover(wanted, role, found, expected):
    assert decide(wanted, role, found, has_promised=True) == expected


@cases(
    "fields, has_image, expected",
    {
        "settled": ({}, False, True),
        "converted": ({}, True, False),
        "move": ({"transition": VolumeTransition(action="Move", from_node="a", to_node="b")}, False, False),
        "handover": ({"handover": "7"}, False, False),
        "restore": ({"source": "Backup"}, False, False),
    },
)
def test_only_a_settled_directory_is_converted(fields, has_image, expected):
    assert needs_conversion(spec(is_protected=True, **fields), has_image=has_image) is expected


def test_missed_restore_blocks_only_its_own_volumes_on_this_node():
    log = RestoredSibling(volume="log", backup="ab12", epoch=3)
    origins = {"data": Origin(epoch=3, siblings=(log,)), "log": Origin(), "other": Origin()}
    assert [missed_restores(name, origins) for name in origins] == [[log], [log], []]
    del origins["log"]
    assert missed_restores("data", origins) == []


def test_only_a_large_change_of_the_size_is_reported():
    assert [size_to_report(100 << 20, size << 20) >> 20 for size in (50, 102, 200)] == [50, 100, 200]


def test_only_missing_data_leads_to_the_advice_to_start_empty():
    assert "start-empty" in refusal(volume(), Outcome("Missing"))
    assert "start-empty" not in refusal(volume(), Outcome("Pending"))
