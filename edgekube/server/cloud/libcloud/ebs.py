"""Manage Amazon Elastic Block Store (EBS) volumes."""

from functools import partial
from string import ascii_lowercase
from typing import Any

from edgekube.server.cloud.base import CloudError, CloudVolume, VolumeRequest
from edgekube.server.cloud.libcloud.account import Account
from edgekube.server.cloud.libcloud.aws_query import query, texts

PARAMETERS = {
    "type": "VolumeType",
    "iops": "Iops",
    "throughput": "Throughput",
    "encrypted": "Encrypted",
    "kmsKeyId": "KmsKeyId",
}
"""Maps StorageClass parameters, named as in the EBS CSI driver, to parameters of CreateVolume."""
DEVICES = tuple(f"/dev/xvd{first}{second}" for first in "bc" for second in ascii_lowercase)
BY_ID = "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_"


class EbsVolumes:
    """The `VolumeProvider` for Amazon EBS."""

    def __init__(self, account: Account) -> None:
        self._account = account

    async def create(self, request: VolumeRequest) -> CloudVolume:
        """Create a volume, or return the existing volume with the requested name."""
        if unknown := request.parameters.keys() - PARAMETERS.keys():
            raise CloudError(
                f"parameter {min(unknown)!r} of the StorageClass is not one of {', '.join(PARAMETERS)}"
            )
        return await self._account.call(partial(_create, request))

    async def attach(self, volume: str, provider_id: str) -> tuple[str, ...]:
        """Attach a volume to an instance, and return the device paths where it may appear.

        NVMe instances identify the disk by its serial number. Older instances use the device name that is
        assigned here.
        """
        return await self._account.call(partial(_attach, volume, provider_id.rpartition("/")[2]))

    async def detach(self, volume: str, provider_id: str) -> None:
        """Detach a volume if it is attached to this instance."""
        await self._account.call(partial(_detach, volume, provider_id.rpartition("/")[2]))

    async def delete(self, volume: str) -> None:
        """Delete a volume if it exists."""
        await self._account.call(lambda driver: [found.destroy() for found in _find(driver, volume)])


def _find(driver: Any, volume: str) -> list[Any]:
    found = driver.list_volumes(ex_filters={"volume-id" if volume.startswith("vol-") else "tag:Name": volume})
    return [each for each in found if each.extra["state"] not in {"deleting", "deleted"}]


def _create(request: VolumeRequest, driver: Any) -> CloudVolume:
    for found in _find(driver, request.name):
        return CloudVolume(found.id, found.size, found.extra["zone"])
    settings = {"VolumeType": "gp3"} | {PARAMETERS[name]: value for name, value in request.parameters.items()}
    # Do not use the driver's method. It tags the volume in a second call, so a crash could leave an unnamed
    # volume.
    response = query(
        driver,
        "CreateVolume",
        Size=request.gibibytes,
        AvailabilityZone=request.zone,
        ClientToken=request.name,
        TagSpecification=[{"ResourceType": "volume", "Tag": [{"Key": "Name", "Value": request.name}]}],
        **settings,
    )
    return CloudVolume(texts(response, "volumeId")[0], request.gibibytes, request.zone)


def _attach(volume: str, instance: str, driver: Any) -> tuple[str, ...]:
    found = next(iter(_find(driver, volume)), None)
    if found is None:
        raise CloudError(f"volume {volume} does not exist")
    holder = found.extra["instance_id"]
    device = found.extra["device"]
    if holder and (holder != instance or found.extra["attachment_status"] == "detaching"):
        raise CloudError(f"volume {volume} is still attached to {holder}")
    if not holder:
        taken = {
            each.extra["device"]
            for each in driver.list_volumes(ex_filters={"attachment.instance-id": instance})
        }
        device = next((name for name in DEVICES if name not in taken), DEVICES[-1])
        query(driver, "AttachVolume", VolumeId=found.id, InstanceId=instance, Device=device)
    return BY_ID + found.id.replace("-", ""), device


def _detach(volume: str, instance: str, driver: Any) -> None:
    for found in _find(driver, volume):
        if found.extra["instance_id"] == instance and found.extra["attachment_status"] != "detaching":
            query(
                driver, "DetachVolume", VolumeId=found.id, InstanceId=instance, Device=found.extra["device"]
            )
