"""Tests when a node may use, replace or delete its data of a volume."""

from pathlib import Path

from edgekube.agent.kubelet.local_volumes.disk import DiskState, Identity
from edgekube.agent.kubelet.local_volumes.plan import Step, has_obsolete_copies, plan
from edgekube.api.edge.local_volumes import LocalVolumeSpec, VolumePlacement, VolumeSource, VolumeTransition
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


def decide(wanted, role, found):
    result = plan(wanted, placed(role), disk=found)
    return result if isinstance(result, Step) else "active" if result.is_active else result.state


@cases(
    "wanted, found, expected",
    {
        "current": (spec(), disk(5), "active"),
        "copied to another disk": (spec(), disk(5, was_copied=True), Step.ADOPT),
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
