"""Test that exec probes run without the Podman service and are confined like their container."""

import asyncio

import pytest

from edgekube.host.runtime.base import EXEC_OUTPUT_BYTES
from edgekube.host.runtime.podman.runtime import open_runtime
from edgekube.host.runtime.spec import ContainerSecurityContext, ContainerSpec, ResourceLimits
from tests.support.runtime.machine import IMAGE, make_image

pytestmark = pytest.mark.root
PRIVILEGE_FIELDS = (b"Uid", b"Gid", b"Groups", b"Cap", b"NoNewPrivs", b"Seccomp:")


@pytest.fixture
async def shell(machine, tmp_path):
    """Yield a function that runs a shell command in a confined container and returns its output.

    The Podman service is suspended for the duration of the test.
    """
    runtime = open_runtime(machine.service.url)
    await runtime.images.load(make_image(tmp_path))
    container = await runtime.containers.create(
        ContainerSpec(
            name="probed",
            image=IMAGE,
            log_path=tmp_path / "log",
            cgroup_parent=f"{machine.cgroup}/probed",
            env={"WORD": "secret"},
            working_dir="/bin",
            limits=ResourceLimits(oom_score_adj=700),
            security=ContainerSecurityContext(
                user="7:8", groups=(9,), no_new_privileges=True, cap_drop=("NET_RAW",)
            ),
        )
    )
    await runtime.containers.start(container)

    async def run(line):
        result = await runtime.sessions.exec_sync(container, ["sh", "-c", line])
        assert result.exit_code == 0, result.output
        return result.output

    machine.suspend()
    yield run
    machine.resume()
    await runtime.containers.remove(container)
    await runtime.close()


async def test_exec_probe_has_same_privileges_and_namespaces_as_its_container(shell):
    async def traits(pid):
        status = (await shell(f"cat /proc/{pid}/status")).splitlines()
        rest = f"cd /proc/{pid}; cat cgroup oom_score_adj limits; for n in ns/*; do readlink $n; done"
        return [line for line in status if line.startswith(PRIVILEGE_FIELDS)], await shell(rest)

    assert await traits("self") == await traits(1)
    assert await shell("echo $WORD $PWD >/dev/stdout; ls /proc/$$/fd; true") == b"secret /bin\n0\n1\n2\n"
    assert await shell("dd if=/dev/zero bs=65536 count=16") == bytes(EXEC_OUTPUT_BYTES)


async def test_canceled_exec_probe_leaves_no_process(shell):
    probe = asyncio.create_task(shell("sleep 4711; true"))
    while (await shell("ps")).count(b"sleep 4711") < 2:
        await asyncio.sleep(0.02)
    probe.cancel()
    await asyncio.wait([probe])
    while b"sleep 4711" in await shell("ps"):
        await asyncio.sleep(0.02)


async def test_exec_hook_can_leave_background_process_running(shell):
    assert await shell("sleep 4711 & echo started") == b"started\n"
    while b"sleep 4711" not in await shell("ps"):
        await asyncio.sleep(0.02)
