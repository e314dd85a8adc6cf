"""Tests that a directory keeps all its data when it becomes protected. rsync is simulated."""

import asyncio
import shutil
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from edgekube.agent.kubelet.local_volumes import manager
from edgekube.agent.kubelet.local_volumes.disk_images import conversion
from edgekube.agent.kubelet.local_volumes.disk_images.base import DiskImageError
from edgekube.agent.kubelet.local_volumes.standby import directories, space
from edgekube.agent.kubelet.volumes.base import VolumeError
from tests.support.disk_operations import record_disk_operations
from tests.support.kubelet.kubelet_harness import make_pod
from tests.support.kubelet.volume_node import start_with_data, volume_node

pytestmark = pytest.mark.looptime


@pytest.fixture
async def node(tmp_path, monkeypatch):
    async def copy_locally(source, target, *, is_final=False, **_options):
        node.passes.append((is_final, bool(node.running())))
        shutil.copytree(source, target, dirs_exist_ok=True)
        await asyncio.sleep(100 if source.name == "large" else 20)
        if node.running():
            node.file.write_text("last write")
        if node.fails == ("final" if is_final else "first"):
            raise OSError("no space")

    monkeypatch.setattr(directories, "copy_locally", copy_locally)
    monkeypatch.setattr(manager, "EXCLUSIVE_CONVERSION_SECONDS", 200)
    async with volume_node(tmp_path, monkeypatch) as node:
        node.operations = record_disk_operations(monkeypatch)
        node.passes = []
        node.fails = ""
        yield node


async def protect(node, seconds=40, **spec):
    await start_with_data(node)
    await node.assign(isProtected=True, allowsConversion=True, **spec)
    await asyncio.sleep(seconds)


async def test_pod_stops_only_for_the_final_pass(node):
    await protect(node)
    assert node.passes == [(False, True), (True, False)]
    assert (node.report["hasSnapshots"], node.file.read_text()) == (True, "last write")
    assert node.running()
    assert node.operations[node.operations.index("rename new-image image") - 1] == "fsync data"
    assert sorted(each.name for each in node.private.iterdir()) == ["identity", "image"]
    assert not node.harness.loop_failures.has_repairs, "a conversion is not a failed image"


@pytest.mark.parametrize(("fails", "stops"), [("first", 0), ("final", 1)])
async def test_failure_is_reported_and_does_not_keep_stopping_the_pod(node, fails, stops):
    node.fails = fails
    await protect(node, 200)
    assert (node.report["diskImageError"].split(": ")[-1], node.passes.count((True, False))) == (
        "no space",
        stops,
    )
    assert (bool(node.running()), node.file.read_text()) == (True, "last write")


async def test_failed_final_pass_is_repeated_only_after_a_new_consent(node):
    node.fails = "final"
    await protect(node, 60)
    node.fails = ""
    # This replaces the worker, as a restart of the agent does.
    volumes = node.harness.cache.local_volumes
    volume = next(iter(volumes))
    volumes.set(replace(volume, metadata=replace(volume.metadata, uid="other")))
    await asyncio.sleep(100)
    assert (len(node.passes), bool(node.running())) == (2, True)
    assert "allow-conversion" in node.report["diskImageError"]
    await node.assign(isProtected=True)
    assert node.report["needsConsent"]
    await node.assign(isProtected=True, allowsConversion=True)
    await asyncio.sleep(60)
    assert (node.report["hasSnapshots"], node.report.get("diskImageError")) == (True, None)


async def test_withdrawn_protection_leaves_no_image(node):
    await protect(node, 0)
    await node.assign()
    assert [each.name for each in node.private.iterdir()] == ["identity"]


async def test_node_without_btrfs_runs_the_pod_and_converts_its_volume_later(node):
    node.images.create = Mock(wraps=node.images.create, side_effect=DiskImageError("not installed"))
    await start_with_data(node, isProtected=True, allowsConversion=True)
    assert node.report["diskImageError"] == "not installed"
    node.images.create.side_effect = None
    await asyncio.sleep(120)
    assert (node.report["hasSnapshots"], node.report.get("diskImageError")) == (True, None)


async def test_files_that_the_image_would_hide_are_set_aside(node):
    await start_with_data(node)
    node.images.create(node.private / "image")
    await node.assign()
    assert (node.private / "set-aside/1/rows").read_text() == "original"


@pytest.mark.parametrize("policy", ["Never", "OnFailure"])
async def test_conversion_waits_for_a_pod_that_might_not_start_again(node, policy):
    node.put_pod(restartPolicy=policy)
    await protect(node, 100)
    assert (bool(node.running()), node.passes) == (True, [(False, True)])
    assert "until the pod web has ended" in node.report["diskImageError"]
    node.harness.delete(*node.harness.cache.pods)
    await asyncio.sleep(90)
    assert node.report["hasSnapshots"]


@pytest.mark.parametrize("decision", ["consent", "stop the app"])
async def test_pod_is_not_stopped_without_consent(node, decision):
    await start_with_data(node)
    containers = node.running()
    await node.assign(isProtected=True)
    await asyncio.sleep(100)
    assert (node.running(), node.passes) == (containers, [])
    assert node.report["needsConsent"]
    assert not node.handles["Primary"].is_converting, "a backup must not wait for the owner"
    await node.restart_container()
    assert not node.passes
    if decision == "consent":
        await node.assign(isProtected=True, allowsConversion=True)
    else:
        node.harness.delete(*node.harness.cache.pods)
    await asyncio.sleep(90)
    assert (node.report["hasSnapshots"], node.report.get("needsConsent")) == (True, None)


async def test_pod_that_arrives_during_the_first_pass_is_not_stopped(node):
    await start_with_data(node)
    node.harness.delete(*node.harness.cache.pods)
    await asyncio.sleep(40)
    await node.assign(isProtected=True)
    node.put_pod()
    await asyncio.sleep(100)
    assert (bool(node.running()), node.passes) == (True, [(False, False)])
    assert [each.name for each in node.private.iterdir()] == ["identity"]


async def protect_two_volumes(node, **second):
    """Give the pod a second volume, and protect both. Only the first has the consent."""
    cache = node.harness.cache
    path = str(node.disk / "large")

    def clone(objects, name, **spec):
        first = next(each for each in objects if each.metadata.name != name)
        meta = replace(first.metadata, name=name)
        objects.set(replace(first, metadata=meta, spec=replace(first.spec, **spec)))

    clone(cache.claims, "large", volume_name="pv2")
    clone(cache.volumes, "pv2", local=replace(next(iter(cache.volumes)).spec.local, path=path))
    claims = {"data": "web", "large": "large"}
    node.put_pod(
        volumes=[{"name": name, "persistentVolumeClaim": {"claimName": claims[name]}} for name in claims]
    )
    node.harness.start()
    for spec in ({"source": "Empty"}, {}, {"isProtected": True, "allowsConversion": True}):
        await node.assign(**spec)
        placement = replace(next(iter(cache.local_volumes)).spec.placements[0], path=path)
        clone(cache.local_volumes, "pv2", placements=(placement,), allows_conversion=False, **second)


async def test_pod_stops_once_for_all_its_volumes(node):
    await protect_two_volumes(node)
    containers = set()
    for _ in range(250):
        containers.update(each.id for each in node.running())
        await asyncio.sleep(1)
    assert (len(containers), len(list(node.disk.glob("*/image")))) == (2, 2)


async def test_volumes_that_do_not_fit_together_are_converted_one_after_another(node, monkeypatch):
    async def copy_locally(*_paths, is_final=False, **_options):
        is_full = False
        for _ in range(0 if is_final else 10):
            await asyncio.sleep(10)
            is_full |= len(list(node.disk.glob("*/new-image"))) > 1
        if is_full:
            raise OSError("no space")

    monkeypatch.setattr(directories, "copy_locally", copy_locally)
    await protect_two_volumes(node)
    await asyncio.sleep(500)
    assert len(list(node.disk.glob("*/image"))) == 2


async def test_lack_of_room_is_known_in_advance_and_the_conversion_resumes(node, monkeypatch):
    monkeypatch.setattr(space, "RESERVED_PERCENT", 100)
    node.fails = "first"
    await start_with_data(node)
    assert node.report["lacksRoomForImage"]
    await node.assign(isProtected=True, allowsConversion=True)
    await asyncio.sleep(60)
    assert node.report["diskImageError"]
    node.fails = ""
    await asyncio.sleep(200)
    assert (node.report["hasSnapshots"], node.report.get("diskImageError")) == (True, None)


@pytest.mark.parametrize(("path", "keeps_running"), [("pv1_default_web/rows", False), (".", True)])
async def test_pod_with_a_host_path_into_the_volume_stops_too(node, path, keeps_running):
    await start_with_data(node)
    volumes = [{"name": "files", "hostPath": {"path": str(node.disk / path)}}]
    pod = make_pod({"containers": [{"name": "app"}], "volumes": volumes})
    node.harness.put(replace(pod, metadata=replace(pod.metadata, name="files", uid="files")))
    await node.assign(isProtected=True, allowsConversion=True)
    await asyncio.sleep(25)
    assert (len(node.passes), bool(node.running())) == (2, keeps_running)
    await asyncio.sleep(30)
    assert (node.report["hasSnapshots"], len(node.running())) == (True, 2)


async def test_endless_retry_does_not_block_the_conversions_of_another_namespace(node, monkeypatch):
    retries = []

    async def copy_locally(source, *_paths, **_options):
        if source not in node.passes:
            node.passes.append(source)
            raise OSError("no space")
        retries.append(source)
        await asyncio.Event().wait()

    monkeypatch.setattr(directories, "copy_locally", copy_locally)
    await protect_two_volumes(node, claim_namespace="other")
    await asyncio.sleep(60)
    assert len(retries) == 1
    await asyncio.sleep(200)
    assert len(set(retries)) == 2


async def test_image_does_not_replace_a_volume_that_has_lost_its_data_during_the_final_pass(node):
    await protect(node, 0)
    handle = node.handles["Primary"]
    await asyncio.sleep(15)
    assert node.passes[-1] == (True, False)
    handle.verify = AsyncMock(side_effect=VolumeError("the data is missing"))
    await asyncio.sleep(30)
    assert "the data is missing" in node.report["diskImageError"]
    assert not list(node.private.glob("*image"))


async def test_pod_stops_once_per_consent_even_if_the_failure_cannot_be_recorded(node):
    node.fails = "final"
    await protect(node, 0)
    node.handles["Primary"].disk.failed_conversion = node.private / "missing/file"
    await asyncio.sleep(100)
    assert (len(node.passes), bool(node.running())) == (2, True)
    node.fails = ""
    await node.assign(isProtected=True)
    await node.assign(isProtected=True, allowsConversion=True)
    await asyncio.sleep(60)
    assert node.report["hasSnapshots"]


@pytest.mark.parametrize("kind", ["link", "mount point"])
async def test_directory_on_another_disk_is_not_converted(node, monkeypatch, tmp_path, kind):
    await start_with_data(node)
    if kind == "link":
        node.directory.symlink_to(node.directory.rename(tmp_path / "elsewhere"))
    else:
        monkeypatch.setattr(conversion, "is_mounted", lambda path: path == node.directory)
    await node.assign(isProtected=True, allowsConversion=True)
    assert "is a link or a mount point" in node.report["diskImageError"]
    assert (bool(node.running()), node.passes) == (True, [])


async def test_image_that_waits_for_its_final_pass_is_deleted_when_the_pods_need_its_space(node):
    node.put_pod(restartPolicy="Never")
    await protect(node, 0)
    assert (node.private / "new-image").exists()
    failure = AsyncMock(side_effect=space.DiskFull("too full"))
    node.handles["Primary"].space.unless_short = failure
    await asyncio.sleep(15)
    assert (node.report["diskImageError"], failure.call_count) == ("too full", 1)
    assert not (node.private / "new-image").exists()


async def test_conversion_does_not_wait_for_an_unprotected_volume_of_the_pod(node):
    await protect_two_volumes(node, is_protected=False)
    await asyncio.sleep(60)
    assert list(node.disk.glob("*/image")) == [node.private / "image"]
