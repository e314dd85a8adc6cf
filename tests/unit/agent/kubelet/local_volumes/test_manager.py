"""Test local-path volumes with a kubelet, a fake runtime and real directories."""

import asyncio
import errno
import os
import shutil
import stat
from dataclasses import replace

import msgspec
import pytest

from edgekube.agent.kubelet.local_volumes.disk import VolumeDisk
from edgekube.agent.kubelet.local_volumes.handle import NodeVolume
from edgekube.agent.kubelet.local_volumes.standby.store import Copy, CopyStore
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.api.edge.local_volumes import StandbyCopy
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.testing.board import FakeBoard
from edgekube.testing.runtime import FakeRuntime
from tests.support.disk_operations import record_disk_operations, simulate_free_space
from tests.support.kubelet.kubelet_harness import FACTS, USAGE
from tests.support.kubelet.volume_node import start_with_data, volume_node

pytestmark = pytest.mark.looptime


@pytest.fixture
async def node(tmp_path, monkeypatch):
    async with volume_node(tmp_path, monkeypatch) as node:
        yield node


def add_copy(node):
    (path := node.private / "copies/old").mkdir(parents=True)
    CopyStore(node.private).commit(Copy(id="id", epoch=1, location="old"))
    return path


@pytest.mark.parametrize("source", [None, "Empty"])
async def test_container_restarts_only_after_its_missing_data_is_back(node, source):
    await start_with_data(node)
    await node.assign(source=source)
    away = node.directory.rename(node.disk / "away")
    with pytest.raises(VolumeError, match="missing"):
        await node.handles["Primary"].verify()
    await node.restart_container()
    for command in ("backup restore", "volume use-standby", "volume start-empty"):
        assert f"`edgekube {command} web -n default`" in node.refusal
    assert "data is missing" in node.harness.reporter.last().container_statuses[0].state.waiting.message
    assert (node.report["state"], node.handles, node.directory.exists()) == ("Missing", {}, False)
    away.rename(node.directory)
    await node.harness.until(node.running)
    assert node.report["state"] == "Ready"


async def test_copy_of_the_storage_directory_is_accepted_but_an_empty_replacement_is_not(node):
    await start_with_data(node)
    shutil.copytree(node.disk.rename(node.disk.with_name("old")), node.disk)
    await node.restart_container()
    node.directory.rename(node.disk / "away")
    node.directory.mkdir()
    await node.restart_container()
    assert "was replaced by an empty directory" in node.refusal


@pytest.mark.parametrize("source", ["Existing", "Empty"])
async def test_directory_without_an_identity_is_adopted_without_a_restart(node, source):
    node.directory.mkdir(parents=True)
    node.file.write_text("original")
    node.harness.start()
    await node.harness.until(node.running)
    before = node.running()
    await node.assign(source=source)
    await node.assign()
    assert (node.report["state"], node.file.read_text(), node.running()) == ("Ready", "original", before)


@pytest.mark.parametrize(("epoch", "state"), [(1, "Ready"), (2, "Missing")])
async def test_damaged_identity_is_rebuilt_only_if_the_data_cannot_be_outdated(node, epoch, state):
    await start_with_data(node)
    await node.assign(epoch=epoch, source="Existing")
    for file in node.private.rglob("volume"):
        file.write_text("damaged")
    await node.assign(epoch=epoch)
    assert node.report["state"] == state
    await node.assign(epoch=epoch, source="Existing")
    assert (node.report["state"], node.file.read_text()) == ("Ready", "original")


async def test_failed_restore_keeps_the_data_and_a_successful_one_sets_it_aside(node):
    await start_with_data(node)
    node.backup_error = "wrong key"
    await node.assign(epoch=2, source="Backup")
    assert (node.report["state"], node.report["message"]) == ("Pending", "wrong key")
    assert "wrong key" in node.refusal
    assert not (node.private / "incoming").exists()
    await node.assign(epoch=3, source="Existing")
    await node.harness.until(node.running)
    assert node.file.read_text() == "original"
    node.backup_error = ""
    await node.assign(epoch=4, source="Backup")
    await node.harness.until(node.running)
    assert node.file.read_text() == "restored"
    assert list(node.report["setAsidePaths"]) == [str(node.private / "set-aside/1")]
    assert (node.private / "set-aside/1/rows").read_text() == "original"


async def test_former_primary_stops_its_pod_and_keeps_its_data_until_the_volume_is_deleted(node):
    await start_with_data(node)
    await node.assign("Standby", other="Primary", epoch=2)
    assert "now on the node pi2" in node.refusal
    node.handles["Standby"].report_copy(is_complete=True)
    await asyncio.sleep(1)
    assert node.report["state"] == "Ready"
    node.harness.cache.local_volumes.delete(Key("", "pv1"))
    await asyncio.sleep(12)
    assert not node.running()
    assert (node.private / "set-aside/1/rows").read_text() == "original"
    await node.assign("Deleted", epoch=2)
    assert (node.report["state"], list(node.disk.iterdir())) == ("Deleted", [])


MOVE = {"action": "Move", "fromNode": "pi", "toNode": "pi2"}


@pytest.mark.parametrize(("transition", "holder"), [(None, "pi2"), (MOVE, "pi3")])
async def test_data_is_set_aside_unless_a_move_has_sent_it_to_the_new_primary(node, transition, holder):
    await start_with_data(node)
    await node.assign(other="Standby", handover="h1", transition=transition)
    node.handles["Primary"].report_standbys((StandbyCopy(node=holder, handover="h1"),))
    await node.assign("Standby", other="Primary", epoch=2)
    assert (node.private / "set-aside/1/rows").read_text() == "original"


async def test_handed_over_data_becomes_a_copy_and_is_taken_back_if_the_move_fails(node):
    await start_with_data(node)
    assert list(node.handles["Primary"].running_pods()) == ["uid-web"]
    await node.assign(other="Standby", handover="h1", transition=MOVE)
    assert "moving to another node" in node.refusal
    assert not node.handles["Primary"].running_pods()
    node.handles["Primary"].report_standbys((StandbyCopy(node="pi2", handover="h1"),))
    await node.assign("Standby", other="Primary", epoch=2)
    assert list(node.disk.rglob("rows")) == [
        node.private / "copies" / CopyStore(node.private).newest().location / "rows"
    ]
    assert (node.report["hasCopy"], bool(node.report.get("setAsidePaths"))) == (True, False)
    await node.assign(epoch=3, source="Existing")
    await node.harness.until(node.running)
    assert list(node.disk.rglob("rows")) == [node.file]


async def test_primary_deletes_its_copies_only_after_a_restore_is_committed(node):
    copy = add_copy(node)
    node.harness.start()
    await node.assign(epoch=2)
    assert (node.report["state"], copy.exists()) == ("Missing", True)
    await node.assign(epoch=3, source="Backup")
    assert (node.report["state"], copy.exists()) == ("Ready", True)
    await node.assign(epoch=3)
    assert (node.report.get("hasCopy"), copy.exists()) == (None, False)


@pytest.mark.parametrize(("oldest_epoch", "state"), [(3, "Ready"), (4, "Pending")])
async def test_promotion_keeps_data_that_is_newer_than_the_restored_server_knows(node, oldest_epoch, state):
    await start_with_data(node)
    await node.assign(epoch=3, source="Existing")
    await node.assign(epoch=9, source="Standby", source_epoch=oldest_epoch)
    assert (node.report["state"], node.file.read_text()) == (state, "original")


@pytest.mark.parametrize("is_disk_failing", [False, True])
async def test_primary_without_data_confirms_a_handover_after_it_has_stopped_the_pod(
    node, monkeypatch, is_disk_failing
):
    def fail(_disk, **_options):
        raise OSError(errno.EIO, "Input/output error")

    await start_with_data(node)
    node.directory.rename(node.disk / "away")
    if is_disk_failing:
        monkeypatch.setattr(VolumeDisk, "inspect", fail)
    await node.assign(other="Standby")
    assert node.running()
    assert (node.report["state"], node.report.get("handover")) == ("Missing", None)
    running_at_reports = []
    report = NodeVolume.report

    def record(handle, **fields):
        running_at_reports.extend(node.running() if fields.get("handover") else ())
        report(handle, **fields)

    monkeypatch.setattr(NodeVolume, "report", record)
    await node.assign(other="Standby", handover="h1")
    assert (node.report["state"], node.report["handover"], running_at_reports) == ("Missing", "h1", [])


async def test_node_reports_a_copy_of_an_earlier_epoch(node):
    node.harness.start()
    await node.assign("Retired", other="Primary", epoch=5)
    assert "hasCopy" not in node.report
    add_copy(node)
    await node.assign("Retired", other="Primary", epoch=5)
    assert node.report["hasCopy"]


@pytest.mark.parametrize("role", ["Standby", "Deleted"])
async def test_restored_server_does_not_remove_newer_data(node, role):
    await start_with_data(node)
    await node.assign(epoch=3, source="Existing")
    await node.assign(role, other="Primary")
    assert "is newer than" in node.report["message"]
    await node.assign(epoch=2, source="Empty")
    assert (node.report["state"], node.report["epoch"], node.file.read_text()) == ("Ready", 3, "original")


@pytest.mark.parametrize(
    ("other", "boot_id", "starts"),
    [(None, "boot-2", True), ("Standby", "boot-1", True), ("Standby", "boot-2", False)],
)
async def test_offline_node_waits_for_the_server_only_after_a_boot_with_a_standby(
    node, other, boot_id, starts
):
    await start_with_data(node)
    await node.assign(other=other)
    await node.harness.stop()
    node.harness.machine.power_off()
    node.harness.board = FakeBoard(replace(FACTS, boot_id=boot_id), USAGE)
    node.is_in_sync = False
    node.harness.start()
    await asyncio.sleep(12)
    assert bool(node.running()) == bool(node.handles) == starts
    assert starts or "has not reached the server" in node.refusal
    node.is_in_sync = True
    await node.harness.until(node.running)


@pytest.mark.parametrize(("role", "state"), [("Primary", "Ready"), ("Deleted", "Deleted")])
async def test_creation_and_deletion_wait_for_an_unmounted_disk(node, tmp_path, role, state):
    (tmp_path / "fstab").write_text(f"LABEL=ssd {node.disk} ext4 nofail\n")
    node.harness.start()
    await node.assign(role, source="Empty")
    assert f"no disk is mounted at {node.disk}" in node.report["message"]
    assert (node.report["state"], node.disk.exists()) == ("Pending", False)
    (tmp_path / "fstab").unlink()
    await node.harness.until(lambda: node.report["state"] == state)


async def test_old_copy_below_the_mount_point_of_an_unmounted_disk_is_not_used(node, tmp_path):
    await start_with_data(node)
    (tmp_path / "fstab").write_text(f"LABEL=ssd {node.disk} ext4 nofail\n")
    with pytest.raises(VolumeError, match="missing"):
        await node.handles["Primary"].verify()
    await node.restart_container()
    assert f"no disk is mounted at {node.disk}" in node.refusal
    (tmp_path / "fstab").unlink()
    await node.harness.until(node.running)


@pytest.mark.parametrize("is_permanent", [False, True])
async def test_restore_that_cannot_set_the_old_data_aside_returns_to_that_data(node, is_permanent):
    await start_with_data(node)
    obstacle = node.private / "set-aside"
    obstacle.touch()
    await node.assign(epoch=2, source="Backup")
    assert "File exists" in node.report["message"]
    if not is_permanent:
        obstacle.unlink()
    await node.assign(epoch=3, source="Existing")
    assert (node.report["state"], node.file.read_text()) == ("Ready", "original")
    assert not (node.private / "incoming").exists()
    await node.harness.until(node.running)


async def test_volume_of_the_type_host_path_is_checked_without_the_finalizer_of_the_provisioner(node):
    volumes = node.harness.cache.volumes
    tree = msgspec.to_builtins(volumes.get(Key("", "pv1")))
    tree["spec"]["hostPath"] = tree["spec"].pop("local") | {"type": "DirectoryOrCreate"}
    volumes.set(msgspec.convert(tree, core_v1.PersistentVolume))
    await node.assign()
    node.harness.start()
    await asyncio.sleep(12)
    assert "data is missing" in node.refusal
    await node.assign(epoch=2, source="Empty")
    await node.harness.until(node.running)


@pytest.mark.parametrize("crash", [False, True])
async def test_volume_is_served_after_each_of_its_loops_has_failed(node, crash):
    await start_with_data(node)
    before = node.running()
    supervisor = node.harness.supervisor
    paths = [path for path in supervisor.paths() if "local-volumes" in path]
    assert "kubelet/local-volumes/workers/pv1/Primary" in paths
    for path in (*paths, "kubelet/pods", "kubelet"):
        await supervisor.break_loop(path, crash=crash)
        await node.harness.until(lambda: node.handles)
    node.harness.loop_failures.history.clear()
    assert node.running() == before
    assert node.report["state"] == "Ready"
    await node.restart_container()
    assert node.running()
    await node.assign("Standby", other="Primary", epoch=2)
    assert (node.running(), list(node.handles)) == ([], ["Standby"])


async def test_no_container_starts_while_the_worker_of_its_volume_keeps_failing(node, monkeypatch):
    await start_with_data(node)
    with monkeypatch.context() as patch:
        patch.setattr(VolumeDisk, "inspect", lambda _disk: 1 / 0)
        await node.restart_container()
        await asyncio.sleep(30)
        assert node.refusal
    await node.harness.until(node.running, 60)
    node.harness.loop_failures.history.clear()


async def test_protected_volume_keeps_an_image_through_a_restore_and_a_failed_move(node):
    await start_with_data(node, isProtected=True)
    await node.assign(epoch=2, source="Backup", isProtected=True)
    assert (node.images.mount(node.private / "set-aside/1") / "data/rows").read_text() == "original"
    await node.assign("Retired", other="Primary", epoch=3)
    assert not node.directory.exists()
    await node.assign(epoch=4, source="Existing")
    await node.harness.until(node.running)
    assert (node.report["hasSnapshots"], node.file.read_text()) == (True, "restored")


@pytest.mark.parametrize("damage", ["cannot be mounted", "was not copied"])
async def test_pod_never_starts_on_the_empty_mount_point(node, damage):
    await start_with_data(node, isProtected=True)
    image = (node.private / "image").rename(node.disk / "away")
    shutil.copytree(node.private.rename(node.disk / "old"), node.private)
    if damage == "cannot be mounted":
        (node.private / "image").write_text("garbage")
    node.directory.unlink()
    node.directory.mkdir()
    await node.restart_container()
    assert "data is missing" in node.refusal
    image.rename(node.private / "image")
    await asyncio.sleep(60)
    assert (bool(node.running()), node.file.read_text()) == (True, "original")


async def test_review_keeps_running_containers_but_starts_none_and_changes_no_data(node):
    await start_with_data(node)
    running = node.running()
    await node.assign(review={}, epoch=2, source="Empty")
    assert (node.running(), node.handles) == (running, {})
    await node.assign(review={})
    await node.restart_container()
    assert "restored from a snapshot" in node.refusal
    await node.assign("Deleted", review={})
    await node.assign()
    assert node.running()
    assert node.file.read_text() == "original"


async def test_inventory_remembers_a_custom_path_and_the_standby_that_a_restored_server_has_lost(
    node, tmp_path
):
    await start_with_data(node)
    await node.assign(other="Standby")
    await node.assign(review={})
    await node.harness.stop()
    node.harness.cache.local_volumes.delete(Key("", "pv1"))
    node.harness.reporter.inventory = None
    node.harness.start()
    await asyncio.sleep(12)
    entry = {"path": str(node.directory), "peers": ["pi2"]}
    assert node.harness.reporter.inventory == [entry | {"epoch": 1, "isLive": True}]
    (tmp_path / "fstab").write_text(f"/dev/sda1 {node.disk} ext4")
    await asyncio.sleep(62)
    assert node.harness.reporter.inventory == [entry | {"isUnreadable": True}]


async def test_standby_downloads_the_images_of_the_pod(node):
    await start_with_data(node)
    assert "postgres" not in str(await FakeRuntime(node.harness.machine).images.list())
    await node.assign("Standby", other="Primary", standbyImages={"id": "standby", "images": ["postgres:17"]})
    assert await FakeRuntime(node.harness.machine).images.inspect("postgres:17")


@pytest.mark.parametrize(("source", "runs"), [("Empty", 2), ("Backup", 2), ("Existing", 1)])
async def test_pod_is_initialized_again_for_new_data(node, source, runs):
    def init_containers():
        return [each for each in node.harness.containers() if "setup" in each.name]

    setup = {"name": "setup", "image": "app", "command": ["true"]}
    node.put_pod(initContainers=[setup], securityContext={"fsGroup": os.getgid()})
    await start_with_data(node)
    await node.assign(epoch=2, source=source)
    await asyncio.sleep(20)
    assert (len(node.running()), len(init_containers())) == (1, runs)
    assert node.directory.stat().st_mode & stat.S_ISGID


async def test_restore_that_cannot_fit_does_not_stop_the_pod(node, monkeypatch):
    await start_with_data(node)
    record_disk_operations(monkeypatch)
    simulate_free_space(monkeypatch)
    containers = node.running()
    node.measure_backup.return_value = 901 * 10**6
    await node.assign(epoch=2, source="Backup")
    assert "room for 901 MB" in node.report["message"]
    await node.assign(epoch=3, source="Existing", source_epoch=1)
    assert node.running() == containers
    node.measure_backup.return_value = 900 * 10**6
    await node.assign(epoch=4, source="Backup")
    assert node.file.read_text() == "restored"


async def test_restore_stops_before_it_fills_the_disk(node, monkeypatch):
    await start_with_data(node)
    record_disk_operations(monkeypatch)
    disk = simulate_free_space(monkeypatch)
    node.restore_seconds = 20
    await node.assign(epoch=2, source="Backup")
    disk.f_bavail = 99
    await asyncio.sleep(1)
    assert "too full" in node.report["message"]
    assert list(node.disk.rglob("rows")) == [node.file]
    disk.f_bavail = 100
    await asyncio.sleep(30)
    assert node.file.read_text() == "restored"
