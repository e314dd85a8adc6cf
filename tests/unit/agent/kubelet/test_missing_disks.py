"""Tests pods whose hostPath is on a disk that /etc/fstab lists, but that is not mounted."""

import asyncio
import errno
import threading
from functools import partial
from pathlib import Path

import pytest

from edgekube.agent.kubelet.volumes.base import VolumeError, on_disk
from edgekube.agent.kubelet.volumes.host_disks import HostDisks
from edgekube.host.runtime.base import ContainerPhase
from edgekube.lib.aio import DaemonThreads
from edgekube.lib.filesystem import mounts
from tests.support.kubelet.kubelet_harness import make_pod

HOST_DISKS = "edgekube.agent.kubelet.volumes.host_disks"


class Disk:
    """An entry of fstab, and its lines in the mount table."""

    def __init__(self, folder):
        self.point = folder / "mnt/nas"
        self.point.mkdir(parents=True)
        self.fstab = folder / "fstab"
        self.table = []
        self.is_reachable = False
        self.triggers = 0
        self.set_options("nofail")

    def set_options(self, options):
        self.fstab.write_text(f"nas:/ {self.point} nfs {options} 0 0\n")
        if "automount" in options:
            self.mount("autofs")

    def mount(self, kind="nfs"):
        self.table.append(f"2 1 0:9 / {self.point} rw - {kind} source rw".encode().split())

    def trigger(self, _point):
        self.triggers += 1
        if not self.is_reachable:
            raise OSError(errno.ENODEV, "No such device")
        self.mount()


@pytest.fixture
def disk(tmp_path, monkeypatch):
    disk = Disk(tmp_path)
    monkeypatch.setattr(mounts, "FSTAB", disk.fstab)
    monkeypatch.setattr(mounts, "_mountinfo", lambda: disk.table)
    monkeypatch.setattr(f"{HOST_DISKS}.trigger_automount", disk.trigger)
    return disk


async def start(harness, path, mount, *, kind="", image="fake/sleep", **spec):
    container = {
        "name": "main",
        "image": image,
        "env": [{"name": "DISK", "value": "nas"}],
        "volumeMounts": [{"name": "v", "mountPath": "/data", **mount}],
    }
    volume = {"name": "v", "hostPath": {"path": str(path), "type": kind}}
    harness.start()
    harness.put(make_pod({"containers": [container], "volumes": [volume], **spec}))
    await asyncio.sleep(20)


def mounted(harness, target="/data"):
    """Return a mount of the running container, or None."""
    running = [
        each for each in harness.machine.containers.values() if each.info.phase is ContainerPhase.RUNNING
    ]
    return next((mount for each in running for mount in each.spec.mounts if mount.target == target), None)


def reported(harness):
    return [
        Path(each.values["path"])
        for each in harness.hooks.problems.current
        if each.reason == "DiskNotMounted"
    ]


@pytest.mark.looptime
@pytest.mark.parametrize("options", ["nofail", "noauto", "noauto,x-systemd.automount"])
@pytest.mark.parametrize(("path", "mount"), [("nas/films", {}), ("", {"subPathExpr": "$(DISK)/films"})])
async def test_reader_starts_without_its_disk_and_restarts_once_to_get_it(
    harness, disk, options, path, mount
):
    disk.set_options(options)
    await start(harness, disk.point.parent / path, {"readOnly": True, **mount})
    assert not any(Path(mounted(harness).source).iterdir())
    assert not any(disk.point.iterdir())
    assert reported(harness) == [disk.point]
    await harness.stop()
    harness.start()
    await asyncio.sleep(20)
    disk.mount()
    await asyncio.sleep(60)
    assert mounted(harness).source == str(disk.point / "films")
    assert harness.reporter.last().container_statuses[0].restart_count == 1
    assert reported(harness) == []


@pytest.mark.looptime
async def test_stand_in_has_the_mount_points_of_nested_volumes(harness, disk, tmp_path):
    paths = {"data": disk.point, "data/cache": tmp_path / "cache", "data/etc/file": disk.fstab}
    volumes = [{"name": path.name, "hostPath": {"path": str(path)}} for path in paths.values()]
    requested = [{"name": path.name, "mountPath": f"/{key}", "readOnly": True} for key, path in paths.items()]
    harness.start()
    harness.put(make_pod({"containers": [{"name": "main", "volumeMounts": requested}], "volumes": volumes}))
    await harness.until(lambda: mounted(harness))
    assert Path(mounted(harness).source, "cache").is_dir()
    assert Path(mounted(harness).source, "etc/file").is_file()


@pytest.mark.looptime
async def test_disk_is_reported_for_a_crashing_reader_until_its_pod_is_deleted(harness, disk):
    await start(harness, disk.point, {"readOnly": True}, image="fake/exit:1")
    assert reported(harness) == [disk.point]
    harness.delete(make_pod())
    await harness.until(lambda: not reported(harness))


@pytest.mark.looptime
@pytest.mark.parametrize("options", ["noauto", "x-systemd.automount"])
@pytest.mark.parametrize(
    ("path", "mount", "settings"),
    [
        ("nas", {"mountPropagation": "HostToContainer"}, {}),
        ("", {"subPath": "nas/films"}, {}),
        ("", {"subPathExpr": "$(DISK)/films"}, {}),
        ("nas", {"readOnly": True}, {"restartPolicy": "OnFailure"}),
        ("nas/file", {"readOnly": True}, {"kind": "FileOrCreate"}),
    ],
)
async def test_writer_job_and_reader_of_a_file_wait_for_the_disk(
    harness, disk, options, path, mount, settings
):
    disk.set_options(options)
    await start(harness, disk.point.parent / path, mount, **settings)
    assert not harness.containers()
    assert not any(disk.point.iterdir())
    assert "HostPathMissing" in {each.reason for each in harness.reporter.last().conditions}
    disk.mount()
    await harness.until(lambda: mounted(harness))


@pytest.mark.looptime
@pytest.mark.parametrize(("policy", "restarts"), [("Always", 1), ("OnFailure", 0)])
async def test_missing_disk_inside_a_writable_host_path_is_read_only(harness, disk, policy, restarts):
    await start(harness, disk.point.parent, {}, restartPolicy=policy)
    assert mounted(harness, "/data/nas").read_only
    assert not mounted(harness).read_only
    assert reported(harness) == [disk.point]
    disk.mount()
    await asyncio.sleep(60)
    assert harness.reporter.last().container_statuses[0].restart_count == restarts
    assert (mounted(harness, "/data/nas") is None) == bool(restarts)


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("options", "mount"),
    [
        ("noauto", {}),
        ("x-systemd.automount", {}),
        ("nofail", {"mountPropagation": "Bidirectional"}),
        ("nofail", {"mountPropagation": "HostToContainer", "readOnly": True}),
    ],
)
async def test_optional_or_propagated_disk_inside_a_host_path_is_left_alone(harness, disk, options, mount):
    disk.set_options(options)
    await start(harness, disk.point.parent, mount)
    assert mounted(harness)
    assert (mounted(harness, "/data/nas"), reported(harness), disk.triggers) == (None, [], 0)


@pytest.mark.looptime
async def test_failed_automount_is_retried_slowly_until_its_server_returns(harness, disk):
    disk.set_options("x-systemd.automount")
    await start(harness, disk.point, {"readOnly": True})
    assert disk.triggers == 1
    disk.is_reachable = True
    await asyncio.sleep(60)
    assert mounted(harness).source == str(disk.point)


async def test_hanging_file_server_does_not_block_the_event_loop(disk, monkeypatch):
    responds = threading.Event()
    monkeypatch.setattr(f"{HOST_DISKS}.on_disk", partial(on_disk, timeout_seconds=0.01))

    def hang(*_arguments):
        assert threading.current_thread() is not threading.main_thread()
        responds.wait(30)

    for name in ("trigger_automount", "missing_mount"):
        monkeypatch.setattr(f"{HOST_DISKS}.{name}", hang)
    disk.set_options("x-systemd.automount")
    disks = HostDisks(DaemonThreads(limit=4))
    try:
        assert await disks.missing(disk.point / "films") == disk.point
        disk.mount()
        with pytest.raises(VolumeError, match="timed out"):
            await disks.missing(disk.point / "films")
    finally:
        responds.set()
