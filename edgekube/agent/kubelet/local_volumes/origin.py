"""Defines the record that shows whether all volumes of a pod have completed their common restore."""

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.local_volumes import LocalVolume, RestoredSibling


class Origin(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The restore, import or empty start that gave a volume its data.

    It stays with the data in later epochs and in copies. A pod needs all its volumes on one node, so that
    node can compare them wherever they were restored.
    """

    epoch: int = 0
    """The epoch in which the data was installed."""
    siblings: tuple[RestoredSibling, ...] = ()
    """The volumes that must be restored too, if the data is from a backup."""


def accepted_origin(sent: Origin, volume: LocalVolume) -> Origin:
    """Limit the origin that a primary has sent, because that node may be stolen.

    It must not block the volumes of other pods, or require an epoch that the owner's decision cannot reach.
    """
    siblings = (
        replace(each, epoch=min(each.epoch, volume.spec.epoch))
        for each in sent.siblings
        if each.volume in volume.status.siblings
    )
    return Origin(epoch=min(sent.epoch, volume.spec.epoch), siblings=tuple(siblings))
