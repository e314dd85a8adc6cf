"""Test the setup of PersistentVolumeClaims and the removal of released volumes."""

import msgspec
import pytest

from edgekube.agent.kubelet.env.downward import PodPlacement
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.agent.kubelet.volumes.claim import network_volume
from edgekube.agent.kubelet.volumes.manager import VolumeManager
from edgekube.agent.kubelet.volumes.pod_certificates import PodCertificates
from edgekube.agent.kubelet.volumes.reclaim import directory_of
from edgekube.api.helpers.persistent_volumes import LOCAL_PATH
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from tests.support.kubelet.claims import DELETING, cache_of, local_path, run_reclaimer, volume

CLAIMED = {"name": "data", "persistentVolumeClaim": {"claimName": "web"}}
EPHEMERAL = {"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": {}}}}


def claim(name="web", volume="pv1", uid="c1"):
    tree = {"metadata": {"name": name, "namespace": "default", "uid": uid}, "spec": {"volumeName": volume}}
    return msgspec.convert(tree, core_v1.PersistentVolumeClaim)


async def token(audience, seconds):
    return "token", "2023-11-14T23:13:20Z"


async def set_up_volumes(tmp_path, pod_factory, claims=(), volumes=(), source=CLAIMED):
    config = KubeletConfig(node_name="pi", node_ip="10.0.0.1", data_dir=tmp_path / "ek")
    manager = VolumeManager(
        config,
        cache_of(volumes, claims),
        clock=lambda: 0.0,
        tmpfs=False,
        certificates=PodCertificates(None),
    )
    await manager.make(pod_factory({"volumes": [source]}), PodPlacement("10.244.0.5", "10.0.0.1"), token)
    return manager


async def test_local_path_volume_without_a_local_volume_object_is_never_created(tmp_path, pod_factory):
    folder = tmp_path / "pv1_default_web"
    volumes = [volume(local_path(folder), finalizers=[LOCAL_PATH])]
    with pytest.raises(VolumeError, match="does not exist"):
        await set_up_volumes(tmp_path, pod_factory, [claim()], volumes)
    folder.mkdir()
    await set_up_volumes(tmp_path, pod_factory, [claim()], volumes)


async def test_static_local_volume_is_refused_while_its_disk_is_not_mounted(
    tmp_path, pod_factory, monkeypatch
):
    folder = tmp_path / "my ssd"
    folder.mkdir()
    fstab = tmp_path / "fstab"
    monkeypatch.setattr("edgekube.lib.filesystem.mounts.FSTAB", fstab)
    entry = rf"LABEL=ssd {tmp_path}/my\040ssd/ ext4 nofail"
    fstab.write_text(entry)
    with pytest.raises(VolumeError, match=f"no disk is mounted at {folder}"):
        await set_up_volumes(tmp_path, pod_factory, [claim()], [volume(local_path(folder))])
    fstab.write_text(f"#{entry}")
    await set_up_volumes(tmp_path, pod_factory, [claim()], [volume(local_path(folder))])


async def test_existing_volume_directory_keeps_its_mode_and_files(tmp_path, pod_factory):
    folder = tmp_path / "pv1_default_web"
    folder.mkdir(mode=0o700)
    (folder / "kept").touch()
    await set_up_volumes(
        tmp_path, pod_factory, [claim()], [volume(local_path(folder), finalizers=[LOCAL_PATH])]
    )
    assert folder.stat().st_mode & 0o777 == 0o700
    assert (folder / "kept").exists()


async def test_generic_ephemeral_volume_uses_claim_named_after_pod_and_volume(tmp_path, pod_factory):
    folder = tmp_path / "e"
    name = f"{pod_factory({}).metadata.name}-data"
    found = volume(local_path(folder), claim_name=name, finalizers=[LOCAL_PATH])
    with pytest.raises(VolumeError, match=f'path "{folder}" does not exist'):
        await set_up_volumes(tmp_path, pod_factory, [claim(name)], [found], EPHEMERAL)
    folder.mkdir()
    await set_up_volumes(tmp_path, pod_factory, [claim(name)], [found], EPHEMERAL)


@pytest.mark.parametrize(
    ("claims", "source", "message"),
    [
        ([], {}, 'persistentvolumeclaim "web" not found'),
        ([claim(volume="")], {}, 'persistentvolumeclaim "web" is not bound'),
        ([claim(volume="other")], {}, 'persistentvolumeclaim "web" is not bound'),
        ([claim(uid="c2")], {}, 'persistentvolumeclaim "web" is not bound'),
        ([claim()], {"local": {"path": "/nonexistent/disk"}}, 'path "/nonexistent/disk" does not exist'),
        ([claim()], {"fc": {"lun": 1}}, "no volume plugin matched"),
    ],
)
async def test_persistent_volume_claim_that_cannot_be_mounted_raises_a_descriptive_error(
    tmp_path, pod_factory, claims, source, message
):
    with pytest.raises(VolumeError, match=message):
        await set_up_volumes(tmp_path, pod_factory, claims, [volume(source)])


OPTIONS_ANNOTATION = "volume.beta.kubernetes.io/mount-options"


@pytest.mark.parametrize("kind", ["local", "hostPath"])
@pytest.mark.parametrize(
    ("options", "annotations", "expected"),
    [
        (["rw", "noatime"], {}, (False, ())),
        (["ro"], {}, (True, ())),
        (["noexec,nodev"], {}, (False, ("nodev", "noexec"))),
        (["users"], {}, (False, ("nodev", "noexec", "nosuid"))),
        (["noexec"], {OPTIONS_ANNOTATION: "ro,nosuid"}, (True, ("nosuid",))),
    ],
)
async def test_mount_options_restrict_the_mount_of_a_directory(
    tmp_path, pod_factory, kind, options, annotations, expected
):
    found = volume({kind: {"path": str(tmp_path)}, "mountOptions": options}, annotations=annotations)
    manager = await set_up_volumes(tmp_path, pod_factory, [claim()], [found])
    container = core_v1.Container(
        name="c", volume_mounts=(core_v1.VolumeMount(name="data", mount_path="/d"),)
    )
    (mount, *_), _ = await manager.mounts(pod_factory({"volumes": [CLAIMED]}), container, {}, attempt=0)
    assert (mount.read_only, mount.restrictions) == expected


async def test_restriction_that_no_runtime_can_apply_is_refused(tmp_path, pod_factory):
    found = volume({**local_path(tmp_path), "mountOptions": ["nosymfollow"]})
    with pytest.raises(VolumeError, match="nosymfollow is not supported"):
        await set_up_volumes(tmp_path, pod_factory, [claim()], [found])
    await set_up_volumes(tmp_path, pod_factory, [claim()], [volume(local_path(tmp_path))])


@pytest.mark.parametrize(("options", "is_changed"), [([], True), (["ro"], False)])
async def test_fs_group_does_not_change_a_volume_with_the_option_ro(
    tmp_path, pod_factory, options, is_changed
):
    folder = tmp_path / "data"
    folder.mkdir(mode=0o700)
    found = volume({**local_path(folder), "mountOptions": options})

    def pod_with_group(spec):
        return pod_factory({**spec, "securityContext": {"fsGroup": folder.stat().st_gid}})

    await set_up_volumes(tmp_path, pod_with_group, [claim()], [found])
    assert (folder.stat().st_mode & 0o777 != 0o700) == is_changed


async def test_local_block_device_is_refused_as_a_file_system(tmp_path, pod_factory, monkeypatch):
    monkeypatch.setattr("pathlib.Path.is_block_device", lambda path: path == tmp_path)
    with pytest.raises(VolumeError, match="is a block device"):
        await set_up_volumes(tmp_path, pod_factory, [claim()], [volume(local_path(tmp_path))])
    block = volume({**local_path(tmp_path), "volumeMode": "Block"})
    await set_up_volumes(tmp_path, pod_factory, [claim()], [block])


@pytest.mark.parametrize(("is_read_only", "permissions"), [(False, "rwm"), (True, "r")])
async def test_block_device_of_a_read_only_claim_is_not_writable(
    tmp_path, pod_factory, monkeypatch, is_read_only, permissions
):
    monkeypatch.setattr("pathlib.Path.is_block_device", lambda path: path == tmp_path)
    source = {
        **CLAIMED,
        "persistentVolumeClaim": {**CLAIMED["persistentVolumeClaim"], "readOnly": is_read_only},
    }
    block = volume({**local_path(tmp_path), "volumeMode": "Block"})
    manager = await set_up_volumes(tmp_path, pod_factory, [claim()], [block], source)
    requested = core_v1.VolumeDevice(name="data", device_path="/dev/data")
    container = core_v1.Container(name="c", volume_devices=(requested,))
    (device,) = manager.devices(pod_factory({"volumes": [source]}), container)
    assert device.permissions == permissions


@pytest.mark.parametrize(
    ("annotations", "expected"),
    [
        ({}, ("soft",)),
        ({OPTIONS_ANNOTATION: "ro,nfsvers=3"}, ("ro", "nfsvers=3")),
        ({OPTIONS_ANNOTATION: ""}, ()),
    ],
)
def test_annotation_replaces_the_mount_options_of_a_network_volume(
    tmp_path, pod_factory, annotations, expected
):
    found = volume({"nfs": {"server": "nas", "path": "/"}, "mountOptions": ["soft"]}, annotations=annotations)
    pod = pod_factory({"volumes": [CLAIMED]})
    remote = network_volume(cache_of([found], [claim()]), pod, pod.spec.volumes[0], root=tmp_path)
    assert remote.spec.mount_options == expected


@pytest.mark.parametrize("path", ["/data/other", "/data/pv1", "/", "storage/pv1_x", "/data/pv10_default_web"])
def test_volume_cleanup_ignores_directories_that_were_not_provisioned_for_the_persistent_volume(path):
    assert directory_of(volume(local_path(path))) is None
    assert str(directory_of(volume(local_path("/data/pv1_default_web")))) == "/data/pv1_default_web"


@pytest.mark.parametrize("present", [True, False])
async def test_node_deletes_the_directory_of_a_released_persistent_volume_and_reports_the_deletion(
    tmp_path, present
):
    folder = tmp_path / "pv1_default_web"
    if present:
        folder.mkdir()
        (folder / "file").write_text("x")
    neighbor = tmp_path / "pv2_default_web"
    neighbor.mkdir()
    cache = cache_of([volume(local_path(folder), **DELETING)])
    assert await run_reclaimer(cache) == [("pv1", "v1")]
    assert not folder.exists()
    assert neighbor.is_dir()


@pytest.mark.looptime
async def test_volume_reclaimer_keeps_volumes_that_are_in_use_or_not_deleted(tmp_path, pod_factory):
    folder = tmp_path / "pv1_default_web"
    folder.mkdir()
    pod = pod_factory({"volumes": [CLAIMED]})
    used = cache_of([volume(local_path(folder), **DELETING)])
    used.pods.set(pod)
    not_deleted = cache_of([volume(local_path(folder), finalizers=[LOCAL_PATH])])
    assert await run_reclaimer(used) == []
    assert await run_reclaimer(not_deleted) == []
    assert folder.is_dir()


@pytest.mark.parametrize("is_claimed", [True, False])
async def test_container_cannot_write_to_a_host_path_below_an_unmounted_disk(
    tmp_path, pod_factory, monkeypatch, is_claimed
):
    fstab = tmp_path / "fstab"
    monkeypatch.setattr("edgekube.lib.filesystem.mounts.FSTAB", fstab)
    host_path = {"hostPath": {"path": str(tmp_path / "ssd")}}
    source = CLAIMED if is_claimed else {"name": "data", **host_path}
    manager = await set_up_volumes(tmp_path, pod_factory, [claim()], [volume(host_path)], source)

    async def verify(**options):
        container = {"name": "main", "volumeMounts": [{"name": "data", "mountPath": "/data", **options}]}
        await manager.verify(pod_factory({"volumes": [source], "containers": [container]}))

    await verify()
    fstab.write_text(f"LABEL=ssd {tmp_path}/ssd ext4 nofail")
    with pytest.raises(VolumeError, match="no disk is mounted"):
        await verify()
    await verify(readOnly=True)

    fstab.write_text(f"LABEL=ssd {tmp_path}/ssd/inner ext4 nofail")
    await verify(subPath="other")
    with pytest.raises(VolumeError, match="no disk is mounted"):
        await verify(subPath="inner/data")

    fstab.write_text(f"LABEL=ssd {tmp_path} ext4 nofail")
    with pytest.raises(VolumeError, match="no disk is mounted"):
        await verify(mountPropagation="HostToContainer")
