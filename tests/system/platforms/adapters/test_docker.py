"""Runs the container runtime contract tests against a real dockerd, plus Docker-specific tests."""

import asyncio
import subprocess
from unittest.mock import AsyncMock

import pytest

from edgekube.host.network.base import Attachment
from edgekube.host.runtime import docker
from edgekube.host.runtime.base import POD_UID_LABEL, ContainerRuntimeError, ImagePullError
from edgekube.host.runtime.docker.translate import LOG_PATH
from edgekube.host.runtime.image_archive import write_archive
from edgekube.host.runtime.spec import ContainerSecurityContext, Mount
from tests.contract.test_runtime import *  # noqa: F403 - runs the contract tests here
from tests.contract.test_runtime import RuntimeHarness, records, service_harness, until
from tests.support.kubelet.podman_harness import PodmanKubeletHarness
from tests.support.runtime.machine import IMAGE, make_image
from tests.system.platforms.adapters.dockerd import DockerMachine


@pytest.fixture(scope="module")
def machine():
    machine = DockerMachine()
    try:
        machine.start()
        yield machine
    finally:
        machine.close()


@pytest.fixture
async def harness(machine, tmp_path):
    url = f"docker://{machine.root}/docker.sock"
    async with service_harness(
        machine, tmp_path, lambda: docker.open_runtime(url, state=machine.root / "state")
    ) as harness:
        await harness.runtime.images.load(make_image(tmp_path))
        yield harness


async def test_docker_container_joins_pod_network_without_leaving_an_extra_container(
    harness: RuntimeHarness, machine
):
    inode = subprocess.check_output(
        [*machine.enter, "sh", "-c", "ip netns add pod; stat -c %i /run/netns/pod"]
    )
    container, spec = await harness.start_sleeper(netns="/run/netns/pod", hostname="web")
    result = await harness.runtime.sessions.exec_sync(
        container, ["sh", "-c", "readlink /proc/1/ns/net; hostname"]
    )
    assert result.output == b"net:[%d]\nweb\n" % int(inode)
    assert machine.docker("ps", "--all", "--format={{.Names}}").split() == [spec.name]
    with pytest.raises(ContainerRuntimeError, match="cannot enter"):
        await harness.run(harness.spec(netns="/etc/passwd"))


@pytest.mark.parametrize("netns", ["", "/run/netns/ipc-pod"])
async def test_docker_container_gets_the_ipc_namespace_and_the_defaults_of_kubernetes(
    harness: RuntimeHarness, machine, netns
):
    create = "cd /run/netns; ip netns add ipc-pod; touch ipc; unshare --ipc=ipc true; stat -c %i ipc"
    inode = int(subprocess.check_output([*machine.enter, "sh", "-c", create]))
    script = (
        "readlink /proc/1/ns/ipc; wc -c </proc/interrupts; busybox mknod /dev/tun c 10 200; true </dev/tun; "
        "cat /sys/fs/cgroup/pids/pids.max 2>/dev/null || cat /sys/fs/cgroup/pids.max"
    )
    shm = Mount(source=str(harness.folder), target="/dev/shm")
    spec = harness.spec(
        "sh",
        "-c",
        script,
        ipcns="/run/netns/ipc",
        netns=netns,
        hostname="web" if netns else "",
        mounts=(shm,),
    )
    _, log = await harness.run_to_exit(spec)
    assert log == b"ipc:[%d]\n0\nmax" % inode


@pytest.mark.parametrize("tty", [False, True])
async def test_container_output_written_while_agent_is_stopped_is_logged_exactly_once(
    harness: RuntimeHarness, machine, tty, monkeypatch
):
    monkeypatch.setattr("edgekube.host.runtime.docker.logs.FINISH_TIMEOUT_SECONDS", 100)
    script = "echo first; until ls /go >/dev/null 2>&1; do sleep 0.1; done; seq 3000; echo $LONG"
    spec = harness.spec("sh", "-c", script, tty=tty, env={"LONG": "x" * 40_000})
    container = await harness.run(spec)
    await until(lambda: records(spec.log_path))
    await harness.runtime.close()
    spec.log_path.rename(f"{spec.log_path}.1")
    machine.docker("exec", "--detach", container, "touch", "/go")
    machine.docker("wait", container)
    for _ in range(2):
        await harness.reopen().containers.list()
    text = b"".join(line + b"\n" * (tag == b"F") for _, tag, line in records(spec.log_path))
    assert text.split() == [*(b"%d" % number for number in range(1, 3001)), b"x" * 40_000]


async def test_runtime_ignores_containers_and_images_that_it_did_not_create(
    harness: RuntimeHarness, machine, tmp_path
):
    write_archive(tmp_path / "built.tar", "localhost/built:1", files={"file": b"mine"}, command=("sh",))
    machine.docker("load", "--input", str(tmp_path / "built.tar"))
    labels = (f"--label={POD_UID_LABEL}=uid", f"--label={LOG_PATH}={tmp_path}/forged")
    machine.docker("run", "--name=theirs", "--network=none", *labels, IMAGE, "echo", "text")
    assert not await harness.runtime.containers.list()
    assert not (tmp_path / "forged").exists()
    assert [image.names for image in await harness.runtime.images.list()] == [(IMAGE,)]
    machine.docker("rm", "theirs")


@pytest.mark.parametrize("added", [(), ("NET_RAW",)])
async def test_container_capabilities_can_be_dropped_and_added(harness: RuntimeHarness, added):
    _, log = await harness.run_to_exit(
        harness.spec(
            "cat", "/proc/1/status", security=ContainerSecurityContext(cap_drop=("ALL",), cap_add=added)
        )
    )
    assert int(log.partition(b"CapEff:")[2].split()[0], 16) == len(added) << 13


async def test_image_can_be_pulled_by_tag_and_by_digest(harness: RuntimeHarness, machine, tmp_path):
    name = "127.0.0.1:5000/pulled:1"
    images = harness.runtime.images
    (tmp_path / "registry.yml").write_text(
        "{version: 0.1, storage: {inmemory: {}}, http: {addr: '127.0.0.1:5000'}}"
    )
    serve = (
        f"docker-registry serve {tmp_path}/registry.yml >/dev/null 2>&1 & until ss -ltn | grep -q :5000; "
        "do sleep 0.1; done"
    )
    subprocess.run([*machine.enter, "sh", "-c", serve], check=True, timeout=60)
    write_archive(tmp_path / "pulled.tar", name, files={"file": b"pulled"}, command=("sh",))
    for args in (("load", "--input", f"{tmp_path}/pulled.tar"), ("push", name), ("rmi", name)):
        machine.docker(*args)
    found = await images.inspect(await images.pull(name))
    assert found.names == (name,) and found.id in [image.id for image in await images.list()]
    await images.remove(found.id)
    assert await images.pull(found.digests[0]) == found.id
    await images.remove(found.id)
    with pytest.raises(ImagePullError, match="not found"):
        await images.pull(name + "0")


async def test_gate_pod_runs_only_with_a_pod_network_and_leaves_nothing(harness: RuntimeHarness, machine):
    subprocess.run([*machine.enter, "ip", "netns", "add", "gate"], check=True)
    node = PodmanKubeletHarness(machine.root / "node")
    node.folder.mkdir(exist_ok=True)
    node.runtime_wrapper = lambda _fake: harness.runtime
    node.cgroup = machine.cgroup

    async def run_gate(netns):
        attachment = Attachment("", netns, "127.8.0.2", "")
        node.network.reserve = node.network.attach = AsyncMock(return_value=attachment)
        async with asyncio.timeout(100):
            cause = await node.kubelet.run_gate_pod()
        await node.until(lambda: not node.kubelet.workers)
        return cause

    node.start()
    try:
        assert "cannot enter" in await run_gate("/etc/passwd")
        assert await run_gate("/run/netns/gate") == ""
    finally:
        await node.stop()
    assert "edgekube-gate" not in machine.docker("ps", "--all") + machine.docker("images")
