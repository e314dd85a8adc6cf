"""Decides what a node must do with its data of a volume. The functions in this module do no I/O."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Literal

from edgekube.agent.kubelet.local_volumes.disk import DiskState
from edgekube.agent.kubelet.local_volumes.origin import Origin
from edgekube.agent.kubelet.volumes.base import unmounted_message
from edgekube.api.edge.local_volumes import LocalVolume, LocalVolumeSpec, RestoredSibling, VolumePlacement

MIN_SIZE_CHANGE_BYTES = 1 << 20


class Step(Enum):
    """A change to the disk. The disk is inspected again after each step."""

    ADOPT = auto()
    MOUNT = auto()
    CONVERT = auto()
    INSTALL = auto()
    FINISH_INSTALL = auto()
    CANCEL_INSTALL = auto()
    SET_ASIDE = auto()
    TAKE_BACK = auto()
    CREATE_PRIVATE_DIR = auto()
    DELETE = auto()


@dataclass(frozen=True, slots=True)
class Outcome:
    """The state of a volume for which no step remains."""

    state: Literal["Pending", "Ready", "Missing", "SetAside", "Deleted"]
    message: str = ""
    is_active: bool = False
    """Whether the node can act in its role, so that a primary runs pods and a standby receives copies."""


def plan(
    spec: LocalVolumeSpec, placement: VolumePlacement, *, disk: DiskState, has_promised: bool = False
) -> Step | Outcome:
    """Return the next step for this node's placement, or the outcome if no step remains.

    Args:
        has_promised: Whether this node is bound by a promise not to take over the volume.
    """
    if spec.review:
        return Outcome("Pending")
    if has_promised and placement.role == "Primary" and spec.source and disk.epoch < spec.epoch:
        return Outcome("Pending", "the previous primary has booted without the server, and may run the pods")
    if disk.identity is not None and disk.identity.incoming:
        is_abandoned = disk.epoch < spec.epoch or placement.role == "Deleted"
        return Step.CANCEL_INSTALL if is_abandoned and disk.can_cancel_install else Step.FINISH_INSTALL
    if placement.role == "Primary":
        step = _plan_primary(spec, placement.path, disk=disk)
        is_usable = step.is_active if isinstance(step, Outcome) else step is Step.ADOPT
        return Step.MOUNT if is_usable and disk.needs_mount else step
    if disk.has_directory and disk.epoch > spec.epoch:
        # The server was restored from a snapshot that was taken before this node became the primary.
        message = f"{placement.path} is newer than the server's record of the volume, so the node keeps it"
        return Outcome("Ready" if placement.role == "Standby" else "Pending", message)
    return _plan_other_role(placement.role, disk)


def _plan_other_role(role: str, disk: DiskState) -> Step | Outcome:
    if disk.unmounted:
        return Outcome("Pending", unmounted_message(disk.unmounted))
    if role == "Deleted":
        return Step.DELETE if disk.has_directory or disk.has_private_dir else Outcome("Deleted")
    if disk.has_directory:
        return Step.SET_ASIDE
    if role == "Retired":
        return Outcome("SetAside")
    return Outcome("Pending", is_active=True) if disk.has_private_dir else Step.CREATE_PRIVATE_DIR


def _plan_primary(spec: LocalVolumeSpec, path: str, *, disk: DiskState) -> Step | Outcome:
    source = spec.source.type if spec.source else ""
    if disk.holds(spec.epoch):
        return Step.ADOPT if disk.was_copied else Outcome("Ready", is_active=True)
    # A source applies once. If its data disappears afterward, that is a loss.
    needs_new_data = source not in {"", "Existing"} and disk.epoch < spec.epoch
    if disk.unmounted:
        return Outcome("Pending" if needs_new_data else "Missing", unmounted_message(disk.unmounted))
    # In the first epoch, no outdated data exists. A directory without an identity is the original.
    is_original = spec.epoch == 1 and (disk.is_identity_damaged or source == "Empty")
    oldest_epoch = spec.source.epoch if spec.source else 0
    accepts_existing = source == "Existing" and disk.epoch >= oldest_epoch
    # After the server was restored, it can promote a node that has already become the primary.
    is_promoted = source == "Standby" and disk.epoch >= oldest_epoch > 0
    if disk.has_directory and not disk.was_recreated and (accepts_existing or is_promoted or is_original):
        return Step.ADOPT
    if accepts_existing and disk.can_take_back and disk.epoch < spec.epoch:
        return Step.TAKE_BACK
    return Step.INSTALL if needs_new_data else Outcome("Missing", f"{path} {_loss_reason(disk)}")


def _loss_reason(disk: DiskState) -> str:
    if not disk.has_directory:
        return "does not exist"
    if disk.was_recreated:
        return "was replaced by an empty directory"
    if disk.identity is not None:
        return "holds an outdated version of the data"
    return f"exists, but its identity file is {'damaged' if disk.is_identity_damaged else 'missing'}"


def new_origin(spec: LocalVolumeSpec, disk: DiskState) -> Origin:
    """Return the origin of the data that `spec.source` installs."""
    if spec.source and spec.source.type == "Standby":
        return disk.copy_origin or Origin()
    return Origin(epoch=spec.epoch, siblings=spec.source.siblings if spec.source else ())


def missed_restores(name: str, origins: Mapping[str, Origin]) -> list[RestoredSibling]:
    """Return the restores for which a volume must wait, newest first. They can include its own.

    The result depends only on the disks, so it does not matter why a request did not complete.

    Args:
        origins: The origin of each volume whose primary is this node, by the volume's name.
    """
    missed = (
        each
        for restored, origin in origins.items()
        for each in origin.siblings
        if name in {restored, each.volume}
        and each.volume in origins
        and origins[each.volume].epoch < each.epoch
    )
    return sorted(missed, key=lambda each: -each.epoch)


def needs_conversion(spec: LocalVolumeSpec, *, has_image: bool) -> bool:
    """Return whether an active primary must move its data into a disk image. A transition comes first."""
    return spec.is_protected and not (has_image or spec.transition or spec.handover or spec.source)


def has_obsolete_copies(spec: LocalVolumeSpec, placement: VolumePlacement, *, disk: DiskState) -> bool:
    """Return whether a primary still has copies from its time as a standby, which no revert can need."""
    is_settled = placement.role == "Primary" and not (spec.source or spec.transition or spec.review)
    return is_settled and disk.has_copy and disk.holds(spec.epoch)


def refusal(volume: LocalVolume, outcome: Outcome) -> str:
    """Return why the primary's data cannot be used, as the message of a pod's event, or "" if it can."""
    if volume.spec.review:
        return (
            "the server was restored from a snapshot, and another node may have newer data. If this lasts, "
            "run `edgekube volume list`"
        )
    if outcome.is_active:
        return ""
    if outcome.state != "Missing":
        return f"the volume's data is not ready: {outcome.message or 'the node is preparing it'}"
    claim = f"{volume.spec.claim_name} -n {volume.spec.claim_namespace}"
    return (
        f"the volume's data is missing: {outcome.message}. The pod starts when the data is back. If it is "
        f"lost, restore it with `edgekube backup restore {claim}`, use the standby copy with "
        f"`edgekube volume use-standby {claim}`, or start empty with `edgekube volume start-empty {claim}`"
    )


def size_to_report(reported: int | None, measured: int) -> int:
    """Return the size for the next report. Small changes are omitted, because the server stores each."""
    if reported is None or abs(measured - reported) >= max(MIN_SIZE_CHANGE_BYTES, reported // 10):
        return measured
    return reported
