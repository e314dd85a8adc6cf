"""Measures the lab's slow card and its memory limit, on which the measurements of copies rely.

A busy computer only lowers the rates, so it cannot make these tests fail.
"""

import os
import time

import pytest

from edgekube.host.runtime.cgroups import Cgroups
from edgekube.lab import Lab, LabOptions
from edgekube.lab.disk import V1_READ_LIMITS, V1_WRITE_LIMITS
from tests.support.e2e.harness import IMAGE, running_lab

pytestmark = [pytest.mark.volumes, pytest.mark.timeout(900)]

MEGABYTE = 1_000_000
TOLERANCE = 1.2
WRITE = "dd if=/dev/zero bs=1M count=40 of"
MOUNT = "mount $(losetup --find --show --direct-io=on image) inner"
CREATE_IMAGE = f"mkdir inner; truncate -s 4G image; mkfs.btrfs -q image; {MOUNT}"


def shell_of(lab, machine):
    def shell(script):
        result = lab.run(machine, ["sh", "-ec", f"cd {lab.disk(machine).folder}; {script}"], timeout=400)
        assert result.returncode == 0, result.stderr

    return shell


def assert_slow(disk, shell, script, *, megabytes=40):
    started_at = time.monotonic()
    before = disk.traffic()
    shell(script)
    traffic = disk.traffic() - before
    seconds = time.monotonic() - started_at
    read_rate = traffic.read_bytes / MEGABYTE / seconds
    write_rate = traffic.written_bytes / MEGABYTE / seconds
    print(f"read {read_rate:.1f} MB/s and wrote {write_rate:.1f} MB/s: {script}")
    assert traffic.read_bytes + traffic.written_bytes >= megabytes * MEGABYTE
    assert read_rate < 20 * TOLERANCE
    assert write_rate < 10 * TOLERANCE


def assert_little_memory(cgroup, shell, folder):
    """Check that a file of 1 GiB fills the machine's page cache, but only up to the memory of the board."""
    # A sparse file is read within seconds, before a host that evicts idle pages could hide a missing limit.
    shell(f"truncate -s 1G {folder}/sparse; dd if={folder}/sparse of=/dev/null bs=1M")
    cached_bytes = page_cache_bytes(cgroup)
    print(f"{cached_bytes >> 20} MiB in the page cache after reading {folder}/sparse")
    assert 128 << 20 < cached_bytes <= 512 << 20
    shell(f"rm {folder}/sparse")
    assert page_cache_bytes(cgroup) < cached_bytes / 2


def page_cache_bytes(cgroup):
    lines = (Cgroups().folder("memory", cgroup) / "memory.stat").read_text().splitlines()
    counters = dict(line.split() for line in lines)
    return int(counters["total_cache" if Cgroups().version == 1 else "file"])


def limited_devices(lab, machine):
    files = (V1_READ_LIMITS, V1_WRITE_LIMITS, Cgroups().root / f"{lab.options.name}-{machine}/io.max")
    return {line.split()[0] for file in files if file.exists() for line in file.read_text().splitlines()}


def test_limits_cover_writeback_nested_images_and_the_page_cache_and_survive_a_power_cut(tmp_path):
    lab = Lab(LabOptions(directory=tmp_path / "lab", name=f"card-{os.getpid()}", nodes=1))
    disk = lab.disk("client1")
    shell = shell_of(lab, "client1")
    try:
        lab.start(["client1"])
        shell(f"{CREATE_IMAGE}; {WRITE}=old; {WRITE}=inner/old")
        lab.limits("client1", "on")
        for folder in (".", "inner"):
            assert_slow(disk, shell, f"cat {folder}/old > /dev/null")
            assert_slow(disk, shell, f"{WRITE}={folder}/new; sync -f {folder}")
            assert_little_memory(f"{lab.options.name}-client1", shell, folder)

        shell(f"{WRITE}=inner/unsynced")
        lab.power("client1", "off")
        lab.power("client1", "on")
        assert_slow(disk, shell, f"{MOUNT}; cat inner/new > /dev/null")
        device = disk.device_number()
        lab.limits("client1", "off")
        assert device not in limited_devices(lab, "client1")
        lab.limits("client1", "on")
        assert device in limited_devices(lab, "client1")
    finally:
        lab.down(keep=False)
    assert device not in limited_devices(lab, "client1")


def test_new_pod_shares_the_limits_of_its_node(tmp_path):
    with running_lab(tmp_path / "lab", name="limits", nodes=1) as cluster:
        disk = cluster.lab.disk("node1")
        shell_of(cluster.lab, "node1")(CREATE_IMAGE)
        cluster.lab.limits("node1", "on")
        cluster.create(f"""
            apiVersion: v1
            kind: Pod
            metadata: {{name: app}}
            spec:
              volumes: [{{name: card, hostPath: {{path: {disk.folder}}}}}]
              containers:
                - name: app
                  image: {IMAGE}
                  command: [sleep, "900"]
                  volumeMounts: [{{name: card, mountPath: /card}}]
        """)
        cluster.wait_for_pod("app")

        def shell(script):
            cluster.kubectl("exec", "app", "--", "sh", "-ec", f"sleep 0.3; cd /card; {script}", timeout=400)

        assert_slow(disk, shell, f"{WRITE}=direct oflag=direct & {WRITE}=buffered; sync -f .; wait")
        assert_little_memory(f"{cluster.lab.options.name}-node1", shell, "inner")
        assert_slow(disk, shell, "dd if=/dev/zero of=inner/large bs=1M count=600 conv=fsync", megabytes=600)
