"""Stage and publish CSI volumes by calling the driver's Node service.

This follows CSI 1.x and pkg/volume/csi in Kubernetes.
"""

from collections.abc import Collection, Mapping
from hashlib import sha256
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.plugins import csi_messages as api
from edgekube.agent.kubelet.volumes.base import VolumeContext, VolumeError
from edgekube.agent.kubelet.volumes.claim import NetworkVolume
from edgekube.agent.kubelet.volumes.network.base import (
    MountRecord,
    MountResult,
    make_mount_point,
    secret_values,
)
from edgekube.api.helpers.csi import RegisteredDriver, attachment_name
from edgekube.api.helpers.persistent_volumes import storage_bytes
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, storage_v1
from edgekube.lib.formats.protobuf import M, Message
from edgekube.lib.net import grpc

CALL_TIMEOUT_SECONDS = 120.0
STAGE_UNSTAGE_VOLUME = 1
EXPAND_VOLUME = 3
SINGLE_NODE_MULTI_WRITER = 5
VOLUME_MOUNT_GROUP = 6
ACCESS_MODES = {
    "ReadWriteOnce": (1, 7),
    "ReadWriteOncePod": (1, 6),
    "ReadOnlyMany": (3, 3),
    "ReadWriteMany": (5, 5),
}
"""The CSI enum values for each access mode.

The first is for drivers without the SINGLE_NODE_MULTI_WRITER capability, and the second is for drivers with
it.
"""
PREFIX = "csi.storage.k8s.io/"


class CsiPlugin:
    """The volume plugin for CSI. It stages a volume once per node and publishes it for each pod."""

    def __init__(self, root: Path, drivers: Mapping[str, RegisteredDriver]) -> None:
        self._root = root
        self._drivers = drivers

    def record(self, context: VolumeContext, volume: NetworkVolume) -> MountRecord:
        """Return the MountRecord needed to unmount the CSI volume later.

        Raises:
            VolumeError: The driver is not registered, it does not support the volume's lifecycle mode, or the
                volume is not attached yet.
        """
        source = _source(volume)
        self._endpoint(source.driver)
        mode = "Ephemeral" if volume.inline else "Persistent"
        if mode not in (_settings(context, source.driver).volume_lifecycle_modes or ("Persistent",)):
            raise VolumeError(f'volume mode "{mode}" not supported by driver {source.driver}')
        publish_context(context, volume)
        digest = sha256(source.volume_handle.encode()).hexdigest()
        staging = self._root / "plugins/kubernetes.io/csi" / source.driver / digest / "globalmount"
        return MountRecord(
            kind="csi",
            target=str(volume.path),
            server=source.driver,
            handle=source.volume_handle,
            staging="" if volume.inline else str(staging),
        )

    async def set_up(
        self, context: VolumeContext, volume: NetworkVolume, *, record: MountRecord
    ) -> MountResult:
        """Stage the volume if the driver supports staging, then publish it for the pod.

        Args:
            record: The mount's record, which provides the driver name, the volume ID, and the staging and
                target paths.
        """
        source = _source(volume)
        settings = _settings(context, record.server)
        capabilities = await self._capabilities(record)
        capability = _capability(context, volume, capabilities=capabilities)
        attached = publish_context(context, volume)
        staging = record.staging if STAGE_UNSTAGE_VOLUME in capabilities else ""
        if staging:
            make_mount_point(Path(staging))
            stage = api.NodeStageVolumeRequest(
                volume_id=record.handle,
                publish_context=attached,
                staging_target_path=staging,
                volume_capability=capability,
                secrets=secret_values(context, source.node_stage_secret_ref),
                volume_context=source.volume_attributes,
            )
            await self._call(record, "NodeStageVolume", request=stage, reply=Message)
        secrets = secret_values(context, source.node_publish_secret_ref)
        # Drivers trust that keys with this prefix come from the node, so a pod's author must not set them.
        attributes = {
            k: v for k, v in source.volume_attributes.items() if not (volume.inline and k.startswith(PREFIX))
        }
        if settings.pod_info_on_mount:
            attributes |= _pod_info(context.pod, volume)
        (secrets if settings.service_account_token_in_secrets else attributes).update(
            await _tokens(context, settings)
        )
        publish = api.NodePublishVolumeRequest(
            volume_id=record.handle,
            publish_context=attached,
            staging_target_path=staging,
            target_path=record.target,
            volume_capability=capability,
            readonly=volume.read_only,
            secrets=secrets,
            volume_context=attributes,
        )
        await self._call(record, "NodePublishVolume", request=publish, reply=Message)
        single_node = any(mode.startswith("ReadWriteOnce") for mode in volume.spec.access_modes)
        needs_fs_group = {"File": True, "None": False}.get(
            settings.fs_group_policy, single_node and bool(source.fs_type)
        )
        return MountResult(
            needs_fs_group=needs_fs_group
            and capability.mount is not None
            and VOLUME_MOUNT_GROUP not in capabilities,
            needs_republish=bool(settings.requires_republish),
        )

    async def expand(self, context: VolumeContext, volume: NetworkVolume, *, record: MountRecord) -> bool:
        """Grow a mounted volume to its PersistentVolume's capacity. Return False if the driver cannot."""
        capabilities = await self._capabilities(record)
        if EXPAND_VOLUME not in capabilities:
            return False
        request = api.NodeExpandVolumeRequest(
            volume_id=record.handle,
            volume_path=record.target,
            capacity_range=api.CapacityRange(storage_bytes(volume.spec.capacity)),
            staging_target_path=record.staging if STAGE_UNSTAGE_VOLUME in capabilities else "",
            volume_capability=_capability(context, volume, capabilities=capabilities),
            secrets=secret_values(context, _source(volume).node_expand_secret_ref),
        )
        await self._call(record, "NodeExpandVolume", request=request, reply=Message)
        return True

    async def tear_down(self, record: MountRecord, *, last: bool) -> None:
        """Unpublish the CSI volume, and unstage it if this was the last pod that used it."""
        calls: dict[str, Message] = {
            "NodeUnpublishVolume": api.NodeUnpublishVolumeRequest(record.handle, record.target)
        }
        if last and record.staging and STAGE_UNSTAGE_VOLUME in await self._capabilities(record):
            calls["NodeUnstageVolume"] = api.NodeUnstageVolumeRequest(record.handle, record.staging)
        for method, request in calls.items():
            try:
                await self._call(record, method, request=request, reply=Message)
            except grpc.RpcError as error:
                if error.code != grpc.Status.NOT_FOUND:
                    raise

    async def _capabilities(self, record: MountRecord) -> set[int]:
        reply = await self._call(
            record, "NodeGetCapabilities", request=Message(), reply=api.NodeGetCapabilitiesResponse
        )
        return {each.rpc.type for each in reply.capabilities if each.rpc}

    async def _call(self, record: MountRecord, method: str, *, request: Message, reply: type[M]) -> M:
        return await grpc.call(
            self._endpoint(record.server),
            f"/csi.v1.Node/{method}",
            request,
            reply=reply,
            seconds=CALL_TIMEOUT_SECONDS,
        )

    def _endpoint(self, name: str) -> Path:
        driver = self._drivers.get(name)
        if driver is None or not driver.endpoint:
            raise VolumeError(f"driver name {name} not found in the list of registered CSI drivers")
        return Path(driver.endpoint)


def _source(volume: NetworkVolume) -> core_v1.CSIPersistentVolumeSource:
    assert volume.spec.csi is not None
    return volume.spec.csi


def _settings(context: VolumeContext, driver: str) -> storage_v1.CSIDriverSpec:
    csi_driver = context.cache.csi_drivers.get(Key("", driver))
    return csi_driver.spec if csi_driver else storage_v1.CSIDriverSpec()


def publish_context(context: VolumeContext, volume: NetworkVolume) -> dict[str, str]:
    """Return the metadata that the driver's controller reported when it attached the volume.

    Raises:
        VolumeError: The volume is not attached yet.
    """
    source = _source(volume)
    if volume.inline or _settings(context, source.driver).attach_required is False:
        return {}
    name = attachment_name(source, context.pod.spec.node_name)
    attachment = context.cache.attachments.get(Key("", name))
    status = attachment.status if attachment and not attachment.metadata.deletion_timestamp else None
    if status is None or not status.attached:
        detail = f": {status.attach_error.message}" if status and status.attach_error else ""
        raise VolumeError(
            f"waiting for driver {source.driver} to attach the volume (VolumeAttachment {name}){detail}"
        )
    return status.attachment_metadata


def _capability(
    context: VolumeContext, volume: NetworkVolume, *, capabilities: Collection[int]
) -> api.VolumeCapability:
    spec = volume.spec
    mode = api.AccessMode(
        ACCESS_MODES[next(iter(spec.access_modes), "ReadWriteOnce")][SINGLE_NODE_MULTI_WRITER in capabilities]
    )
    if spec.volume_mode == "Block":
        return api.VolumeCapability(block=Message(), access_mode=mode)
    group = (
        str(context.fs_group) if context.fs_group is not None and VOLUME_MOUNT_GROUP in capabilities else ""
    )
    return api.VolumeCapability(
        mount=api.MountVolume(_source(volume).fs_type, spec.mount_options, group), access_mode=mode
    )


def _pod_info(pod: core_v1.Pod, volume: NetworkVolume) -> dict[str, str]:
    info = {
        "pod.name": pod.metadata.name,
        "pod.namespace": pod.metadata.namespace,
        "pod.uid": pod.metadata.uid,
        "serviceAccount.name": pod.spec.service_account_name,
        "ephemeral": str(volume.inline).lower(),
    }
    return {PREFIX + name: value for name, value in info.items()}


async def _tokens(context: VolumeContext, settings: storage_v1.CSIDriverSpec) -> dict[str, str]:
    tokens = {}
    for request in settings.token_requests:
        token, expiry = await context.token(request.audience, request.expiration_seconds or 3600)
        tokens[request.audience] = {"token": token, "expirationTimestamp": expiry}
    return {f"{PREFIX}serviceAccount.tokens": msgspec.json.encode(tokens).decode()} if tokens else {}
