"""Test which options a pod may set on inline network volumes. Nothing is mounted."""

import pytest

from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.agent.kubelet.volumes.claim import network_volume
from edgekube.api.types import core_v1

pytestmark = pytest.mark.attack("pod", "mounts the node's /proc through a network volume")


def test_inline_iscsi_volume_rejects_unsafe_file_system_types_such_as_proc(tmp_path):
    def inline(fs_type):
        disk = core_v1.ISCSIVolumeSource(target_portal="nas", iqn="iqn.2026-01.a:b", lun=0, fs_type=fs_type)
        return network_volume(
            None,
            core_v1.Pod(spec=core_v1.PodSpec(containers=())),
            core_v1.Volume(name="v", iscsi=disk),
            root=tmp_path,
        )

    assert inline("").spec.mount_options == ("errors=remount-ro",)
    for fs_type in ("proc", "cgroup2", "fuse.sh", "auto"):
        with pytest.raises(VolumeError, match="requires a PersistentVolume"):
            inline(fs_type)
