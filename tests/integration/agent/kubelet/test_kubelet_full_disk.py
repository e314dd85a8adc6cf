"""Test that the agent survives a full disk and continues once space is free.

The disk is a small real tmpfs that the tests fill completely.
"""

import contextlib
import errno
import os
import subprocess
from pathlib import Path

import pytest

from edgekube.agent.kubelet.images.pull_records import PulledImages
from edgekube.agent.kubelet.pod.status_checkpoint import StatusCheckpoint
from edgekube.agent.link.desired_state_file import DesiredStateFile, Record
from edgekube.host.runtime.base import ContainerPhase, ImageInfo
from edgekube.protocol.wire import ObjectDelta
from tests.support.file_damage import flip_bit
from tests.support.kubelet.kubelet_harness import KubeletHarness, make_pod

pytestmark = pytest.mark.root


class SmallDisk:
    """A tmpfs of 512 KiB."""

    def __init__(self, folder: Path):
        self.folder = folder
        folder.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=512k", "ek-test", str(folder)], check=True)

    def fill(self, *, leave_bytes: int = 0):
        """Fill the disk, leaving `leave_bytes` free. Space is allocated in whole pages."""
        with (self.folder / "ballast").open("ab", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(bytes(4096))
        if leave_bytes:
            size = (self.folder / "ballast").stat().st_size
            os.truncate(self.folder / "ballast", size - leave_bytes)

    def free(self):
        (self.folder / "ballast").unlink()

    def close(self):
        subprocess.run(["umount", "-l", str(self.folder)], check=True)


@pytest.fixture
def disk(tmp_path):
    small_disk = SmallDisk(tmp_path / "disk")
    yield small_disk
    small_disk.close()


def delta(name, size=100):
    return ObjectDelta("v1/pods", "default", name, "1", b"x" * size)


def names(folder):
    return {d.name for d in DesiredStateFile(folder).load().deltas}


def test_agent_state_file_stays_intact_when_an_update_does_not_fit_on_disk(disk):
    folder = disk.folder / "desired-state"
    state_file = DesiredStateFile(folder)
    state_file.append(Record((delta("a"),), complete=True))
    disk.fill(leave_bytes=4096)
    with pytest.raises(OSError, match="No space left") as caught:
        state_file.append(Record((delta("b", 100_000),)))
    assert caught.value.errno == errno.ENOSPC
    assert names(folder) == {"a"}
    disk.free()
    state_file.append(Record((delta("b", 100_000),)))
    assert names(folder) == {"a", "b"}
    assert DesiredStateFile(folder).load().complete


@pytest.mark.parametrize("is_read_only", [False, True], ids=["full", "read-only"])
def test_agent_loads_its_objects_from_the_copy_when_it_cannot_repair_the_state_file(disk, is_read_only):
    folder = disk.folder / "desired-state"
    DesiredStateFile(folder).append(Record((delta("a", 20_000),), complete=True))
    DesiredStateFile(folder).append(Record((delta("b"),)))
    flip_bit(folder / "objects.log")
    disk.fill()
    subprocess.run(["mount", "-o", f"remount,{'ro' if is_read_only else 'rw'}", str(disk.folder)], check=True)
    state_file = DesiredStateFile(folder)
    found = state_file.load()
    assert ({d.name for d in found.deltas}, found.complete) == ({"a", "b"}, True)
    with pytest.raises(OSError, match="Read-only" if is_read_only else "No space left"):
        state_file.append(Record((delta("c"),)))
    subprocess.run(["mount", "-o", "remount,rw", str(disk.folder)], check=True)
    disk.free()
    state_file.append(Record((delta("c"),)))
    assert names(folder) == {"a", "b", "c"}


async def test_full_disk_does_not_corrupt_pulled_images_or_status_checkpoint(disk):
    disk.fill()
    pulled = PulledImages(disk.folder / "pulled.json", lambda: 1.0)
    with pytest.raises(OSError, match="No space left"):
        await pulled.begin("a")
    await pulled.add("a", "id-a", None)
    checkpoint = StatusCheckpoint(disk.folder / "status")
    checkpoint.save("uid", make_pod().status)
    assert checkpoint.load("uid") is None
    disk.free()
    await pulled.add("b", "id-b", None)
    assert "id-a" in PulledImages(disk.folder / "pulled.json", lambda: 1.0)
    checkpoint.save("uid", make_pod().status)
    assert checkpoint.load("uid") == make_pod().status


async def test_pull_record_that_did_not_fit_on_disk_is_written_by_the_next_garbage_collection(disk):
    path = disk.folder / "pulled.json"
    pulled = PulledImages(path, lambda: 1.0)
    disk.fill()
    await pulled.add("a", "id-a", None)
    disk.free()
    images = [ImageInfo(id="id-a", names=("a",))]
    await pulled.keep(images)
    assert "id-a" in PulledImages(path, lambda: 1.0)
    path.unlink()
    await pulled.keep(images)
    assert not path.exists()


@pytest.mark.looptime
async def test_full_disk_delays_new_pods_but_allows_pod_deletion(disk):
    harness = KubeletHarness(disk.folder)
    harness.start()
    first = make_pod(name="first", uid="uid-first")
    harness.put(first)
    await harness.until(
        lambda: (
            "uid-first" in harness.reporter.statuses and harness.reporter.last("uid-first").phase == "Running"
        )
    )
    disk.fill()
    late = make_pod(name="late", uid="uid-late")
    harness.put(late)
    harness.delete(first)
    await harness.until(lambda: "uid-first" in harness.reporter.gone, 120)
    assert harness.reporter.last("uid-late").phase == "Pending"
    # Deleting the first pod freed some space, so fill the disk again.
    disk.fill()
    disk.free()
    await harness.until(lambda: harness.reporter.last("uid-late").phase == "Running", 300)
    assert not harness.task.done()
    assert [i.phase for i in harness.containers()] == [ContainerPhase.RUNNING]
    await harness.stop()
    harness.machine.power_off()
