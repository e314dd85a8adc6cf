"""Tests where the logs of pods are stored on a board that keeps a small /var/log in memory."""

import asyncio
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from edgekube.lib.filesystem.mounts import mount_tmpfs

pytestmark = [pytest.mark.root, pytest.mark.looptime]

VAR_LOG = Path("/var/log")
LINE = "2024-01-01T00:00:00.000000000Z stdout F hello\n"


@pytest.fixture(autouse=True)
def small_var_log(harness):
    """Hide /var/log in the mount namespace of this test's worker."""
    harness.settings["pod_logs_dir"] = VAR_LOG / "pods"
    mount_tmpfs(VAR_LOG, size=1 << 20)
    yield
    subprocess.run(["umount", "--lazy", VAR_LOG], check=True)


async def run_pod(harness, pod):
    """Start a pod, and return the runtime's spec of its container."""
    harness.start()
    harness.put(pod)
    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase == "Running")
    [container] = harness.machine.containers.values()
    return container.spec


async def test_logs_do_not_fill_var_log_and_its_cleanup_jobs_do_not_reach_them(harness, pod_factory):
    spec = await run_pod(harness, pod_factory())
    spec.log_path.write_text(LINE * 50_000)
    assert shutil.disk_usage(VAR_LOG).used < 1 << 16
    # DietPi truncates all files, and Armbian everything that is named *.log, including links.
    subprocess.run(
        f"find {VAR_LOG} -type f -o -name '*.log' | xargs -r truncate -s 0", shell=True, check=True
    )
    [link] = VAR_LOG.glob("containers/web_default_main-*.log")
    assert link.read_text() == (VAR_LOG / "pods/default_web_uid-web/main/0.log").read_text() == LINE * 50_000


@pytest.mark.parametrize(("path", "is_collector"), [("/var/log", True), ("/var/tmp", False)])
async def test_only_a_container_that_mounts_the_logs_gets_the_target_of_the_links(
    harness, pod_factory, path, is_collector
):
    main = {"name": "main", "volumeMounts": [{"name": "logs", "mountPath": path}]}
    pod = pod_factory({"containers": [main], "volumes": [{"name": "logs", "hostPath": {"path": path}}]})
    spec = await run_pod(harness, pod)
    covering = [each for each in spec.mounts if spec.log_path.resolve().is_relative_to(each.target)]
    assert [(each.source == each.target, each.read_only) for each in covering] == [
        (True, True)
    ] * is_collector


async def test_logs_that_were_restored_into_memory_at_boot_are_kept(harness, pod_factory):
    old = VAR_LOG / "pods/default_old_uid/main/0.log"
    old.parent.mkdir(parents=True)
    old.write_text(LINE)
    await run_pod(harness, pod_factory())
    assert old.read_text() == LINE
    assert old.resolve().is_relative_to(harness.folder)


async def test_directory_that_the_owner_has_chosen_is_used_even_in_memory(harness, pod_factory):
    harness.settings["pod_logs_dir"] = VAR_LOG / "chosen"
    spec = await run_pod(harness, pod_factory())
    assert spec.log_path.resolve().is_relative_to(VAR_LOG / "chosen")


async def test_links_that_a_cleanup_has_deleted_lead_to_the_open_log_again(harness, pod_factory):
    spec = await run_pod(harness, pod_factory())
    spec.log_path.write_text(LINE)
    (VAR_LOG / "pods").unlink()
    await harness.until((VAR_LOG / "pods").exists)
    assert (VAR_LOG / "pods").is_symlink()
    assert spec.log_path.read_text() == LINE


async def test_deleted_link_of_a_running_container_returns_and_is_then_left_alone(harness, pod_factory):
    spec = await run_pod(harness, pod_factory())
    spec.log_path.write_text(LINE)
    [link] = VAR_LOG.glob("containers/*")
    shutil.rmtree(link.parent.resolve())
    await harness.until(link.exists)
    assert link.read_text() == LINE
    os.utime(link, (1, 1), follow_symlinks=False)
    await asyncio.sleep(60)
    assert link.lstat().st_mtime == 1


def log_pod(pod_factory, volume, **mount):
    main = {"name": "main", "volumeMounts": [{"name": "logs", "mountPath": "/logs", **mount}]}
    return pod_factory({"containers": [main], "volumes": [{"name": "logs", **volume}]})


@pytest.mark.parametrize("sub_path", ["pods", "containers", "pods/default_web_uid-web"])
async def test_sub_path_of_var_log_leads_to_the_moved_logs(harness, pod_factory, sub_path):
    spec = await run_pod(harness, log_pod(pod_factory, {"hostPath": {"path": "/var/log"}}, subPath=sub_path))
    [mount] = (each for each in spec.mounts if each.target == "/logs")
    assert Path(mount.source).samefile(VAR_LOG / sub_path)


@pytest.mark.parametrize(("sub_path", "is_collector"), [("log", True), ("tmp", False)])
async def test_sub_path_that_contains_the_links_also_gets_their_target(
    harness, pod_factory, sub_path, is_collector
):
    spec = await run_pod(harness, log_pod(pod_factory, {"hostPath": {"path": "/var"}}, subPath=sub_path))
    assert any(spec.log_path.resolve().is_relative_to(each.target) for each in spec.mounts) == is_collector


@pytest.mark.parametrize(
    ("volume", "sub_path"),
    [({"emptyDir": {}}, "/var/log/pods"), ({"hostPath": {"path": "/var/log"}}, "pods/../..")],
)
async def test_sub_path_cannot_use_the_links_to_leave_its_volume(harness, pod_factory, volume, sub_path):
    harness.start()
    harness.put(log_pod(pod_factory, volume, subPath=sub_path))
    await harness.until(lambda: "must not leave its volume" in str(harness.reporter.statuses))
    assert not harness.machine.containers
