"""Tests that each container stays with the OCI runtime of its handler."""

import pytest

from edgekube.host.runtime.base import InvalidContainerSpec, RuntimeHandlerNotFound
from edgekube.host.runtime.podman.private_files.oci_runtime import oci_runtime_program
from edgekube.host.runtime.podman.runtime import open_runtime
from edgekube.host.runtime.spec import ResourceLimits
from tests.support.runtime.podman_node import node

__all__ = ["node"]

pytestmark = pytest.mark.root


@pytest.fixture
def program(tmp_path):
    """Return a runtime that has its own state, so that the default runtime cannot find its containers."""
    file = tmp_path / "other"
    file.write_text(f'#!/bin/sh\nexec {oci_runtime_program()} --root {tmp_path}/state "$@"\n')
    file.chmod(0o755)
    return file


@pytest.fixture
async def configured(node, program):
    runtime = open_runtime(node.machine.service.url, handlers={"safe": str(program)})
    yield runtime
    await runtime.close()


async def test_container_keeps_its_runtime_for_an_agent_without_the_handler(node, configured, tmp_path):
    container = await configured.containers.create(node.spec(handler="safe"))
    with pytest.raises(RuntimeHandlerNotFound):
        await node.runtime.containers.start(container)
    await configured.containers.start(container)
    assert (tmp_path / "state" / container).exists()
    assert (await node.runtime.sessions.exec_sync(container, ["echo", "inside"])).output == b"inside\n"
    await node.runtime.containers.update(container, ResourceLimits(cpu_shares=100))
    await node.runtime.containers.remove(container)
    assert not (tmp_path / "state" / container).exists()


async def test_uninstalled_runtime_is_reported_and_its_container_can_be_removed(node, configured, program):
    container = await configured.containers.create(node.spec("sleep", "1000", handler="safe"))
    await configured.containers.start(container)
    assert "safe" in (await configured.info()).handlers
    program.unlink()
    assert "safe" not in (await configured.info()).handlers
    with pytest.raises(RuntimeHandlerNotFound, match="other, which is not installed"):
        await configured.containers.create(node.spec(handler="safe"))
    assert (await configured.sessions.exec_sync(container, ["true"])).exit_code != 0
    await configured.containers.stop(container, grace=0)
    await configured.containers.remove(container)
    assert not await configured.containers.list()


async def test_gvisor_of_debian_12_is_refused_until_it_is_upgraded(node, tmp_path):
    program = tmp_path / "runsc"
    program.write_text("#!/bin/sh\necho runsc version 0.0~20221219.0\n")
    program.chmod(0o755)
    runtime = open_runtime(node.machine.service.url, handlers={"safe": str(program)})
    try:
        with pytest.raises(InvalidContainerSpec, match="gVisor 20221219 is too old"):
            await runtime.containers.create(node.spec(handler="safe"))
        program.write_text("#!/bin/sh\necho runsc version 0.0~20240729.0\n")
        await runtime.containers.remove(await runtime.containers.create(node.spec(handler="safe")))
    finally:
        await runtime.close()


@pytest.mark.parametrize("content", [b"", b"\x7fELF\x02\x01\x01\x00"])
async def test_truncated_runtime_is_refused(configured, program, content):
    await configured.inspect_handler("safe")
    program.write_bytes(content)
    with pytest.raises(InvalidContainerSpec, match="does not run"):
        await configured.inspect_handler("safe")
