"""Mount iSCSI volumes with the node's iscsiadm(8), like pkg/volume/iscsi in Kubernetes.

Multipath is not supported.
"""

import asyncio
import contextlib
import re
import shutil
from pathlib import Path

from edgekube.agent.kubelet.volumes.base import VolumeContext, VolumeError
from edgekube.agent.kubelet.volumes.claim import NetworkVolume
from edgekube.agent.kubelet.volumes.network.base import (
    MountRecord,
    MountResult,
    mount_disk,
    run,
    secret_values,
    unmount,
)
from edgekube.api.helpers.csi import attachable, attachment_name
from edgekube.api.resource import Key
from edgekube.api.types import core_v1

SESSIONS = Path("/sys/class/iscsi_session")
SESSION_EXISTS = 15
"""The exit code of iscsiadm when it is already logged in to the target."""
NOTHING_FOUND = 21
"""The exit code of iscsiadm when no matching record or session exists."""
CHAP_KEYS = tuple(
    f"node.session.auth.{name}" for name in ("username", "password", "username_in", "password_in")
)
DEVICE_TIMEOUT_SECONDS = 30


class IscsiPlugin:
    """The volume plugin for iSCSI. It keeps one session per target and one mount per pod."""

    def record(self, context: VolumeContext, volume: NetworkVolume) -> MountRecord:
        """Validate an iSCSI volume, and return the MountRecord needed to unmount it later."""
        if not volume.inline and (disk := attachable(volume.spec)):
            name = attachment_name(disk, context.pod.spec.node_name)
            if context.cache.attachments.get(Key("", name)) is None:
                raise VolumeError(
                    f"waiting until no other node uses the iSCSI disk (VolumeAttachment {name})"
                )
        source = volume.spec.iscsi
        assert source is not None
        if shutil.which("iscsiadm") is None:
            raise VolumeError("iscsiadm is not installed on the node: apt install open-iscsi")
        if source.initiator_name:
            raise VolumeError(
                "iscsi.initiatorName is not supported: set it in the node's /etc/iscsi/initiatorname.iscsi"
            )
        # iscsiadm uses these values in file names.
        for value in (
            source.target_portal,
            source.iqn,
            source.iscsi_interface or "default",
            source.fs_type or "ext4",
        ):
            if not re.fullmatch(r"[\w\[][-\w.:\]]*", value):
                raise VolumeError(
                    f"iscsi: {value!r} has characters that are not allowed in targetPortal, iqn, "
                    "iscsiInterface or fsType"
                )
        portal = (
            source.target_portal
            if re.search(r":\d+$", source.target_portal)
            else f"{source.target_portal}:3260"
        )
        return MountRecord(kind="iscsi", target=str(volume.path), server=portal, handle=source.iqn)

    async def set_up(
        self, context: VolumeContext, volume: NetworkVolume, *, record: MountRecord
    ) -> MountResult:
        """Log in to the target, format the disk if it is blank, and mount it.

        Args:
            record: The mount's record. Its `server` is the iSCSI portal, and its `handle` is the iSCSI
                target.
        """
        source = volume.spec.iscsi
        assert source is not None
        await _log_in(context, source, record=record)
        device = await _device(record, source.lun)
        return await mount_disk(device, volume, kind=source.fs_type or "ext4")

    async def tear_down(self, record: MountRecord, *, last: bool) -> None:
        """Unmount the iSCSI disk, and log out of its target unless another of its disks is in use."""
        await unmount(record.target)
        if last:
            for arguments in (("--logout",), ("--op", "delete")):
                await run(*_iscsiadm_command(record), *arguments, accept=(0, NOTHING_FOUND))


def _iscsiadm_command(record: MountRecord) -> tuple[str, ...]:
    return "iscsiadm", "--mode", "node", "--portal", record.server, "--targetname", record.handle


async def _log_in(
    context: VolumeContext, source: core_v1.ISCSIPersistentVolumeSource, *, record: MountRecord
) -> None:
    node = (*_iscsiadm_command(record), "--interface", source.iscsi_interface or "default")
    secret = secret_values(context, source.secret_ref) if source.chap_auth_session else {}
    if (session := _session(record)) is not None:
        # A pod may reuse another pod's session only if it has the same password.
        password = (session / "password").read_text().rstrip("\n")
        if password not in {"", "(null)", secret.get("node.session.auth.password")}:
            raise VolumeError(
                f"this node is already logged in to iSCSI target {record.handle} with a CHAP password "
                "that this volume's Secret does not match"
            )
        await run(*node, "--rescan")
        return
    await run(*node, "--op", "new")
    # Do not log in automatically at boot. The agent logs in when a pod needs the disk.
    settings = {"node.startup": "manual", "node.session.auth.authmethod": "CHAP" if secret else "None"}
    for name, value in (settings | {key: secret[key] for key in CHAP_KEYS if key in secret}).items():
        if not value.isprintable():
            raise VolumeError(f"{name} in the volume's CHAP Secret must not contain control characters")
        await run(*node, "--op", "update", "--name", name, "--value", value)
    await run(*node, "--login", accept=(0, SESSION_EXISTS))


def _session(record: MountRecord) -> Path | None:
    """Return the sysfs directory of a mount's iSCSI session, or None if there is no session."""
    for connection in SESSIONS.glob("*/device/connection*/iscsi_connection/*"):
        with contextlib.suppress(OSError):
            session = connection.parents[3]
            files = (
                session / "targetname",
                connection / "persistent_address",
                connection / "persistent_port",
            )
            name, host, port = (file.read_text().strip() for file in files)
            if name == record.handle and record.server in {f"{host}:{port}", f"[{host}]:{port}"}:
                return session
    return None


async def _device(record: MountRecord, lun: int) -> str:
    """Wait for the block device of a LUN to appear, and return its path."""
    for _ in range(2 * DEVICE_TIMEOUT_SECONDS):
        session = _session(record)
        for disk in session.glob(f"device/target*/*:{lun}/block/*") if session else ():
            if await asyncio.to_thread(Path("/dev", disk.name).exists):
                return f"/dev/{disk.name}"
        await asyncio.sleep(0.5)
    raise VolumeError(f"iSCSI target {record.handle} has no disk at LUN {lun}")
