"""Test reboots and the repair of images while real podman is running."""

import errno
from unittest.mock import Mock

import pytest

from edgekube.host.runtime.base import ContainerInfo, ContainerPhase, ContainerRuntimeError, ImageNotFound
from edgekube.host.runtime.podman.runtime import open_runtime
from edgekube.lib.filesystem.key_value_log import KeyValueLog
from tests.support.runtime.machine import IMAGE, make_image
from tests.support.runtime.podman_node import SLEEP, Node, node, wait_for_exit

__all__ = ["node"]

pytestmark = pytest.mark.root


async def test_images_and_the_state_of_containers_survive_a_reboot(node: Node):
    finished, _ = await node.run_to_exit("sh", "-c", "exit 3")
    running, spec = await node.run(*SLEEP)
    await node.runtime.containers.create(node.spec("true"))
    node.machine.reboot()
    assert node.machine.repairs == []
    assert len(list(node.machine.paths.data.glob("layers/*/work"))) == 1, "only the image's layer remains"
    rebooted = Node(node.machine, open_runtime(node.machine.service.url), node.folder, node.spec_count)
    found = {info.id: info for info in await rebooted.runtime.containers.list()}
    assert found.keys() == {finished.id, running}
    assert found[finished.id] == finished
    lost = found[running]
    assert (lost.phase, lost.exit_code, lost.finished_at) == (ContainerPhase.EXITED, 137, 0)
    assert lost.labels == spec.labels
    assert (await rebooted.run_to_exit("cat", "/image-file"))[1] == "from the image\n"
    await rebooted.runtime.containers.remove(running)
    await rebooted.runtime.close()
    assert running not in KeyValueLog(node.machine.paths.data / "containers.log", ContainerInfo).load().values
    await rebooted.runtime.close()


@pytest.mark.parametrize("pattern", ["layers/*/diff/bin/busybox", "metadata/*"])
async def test_failing_container_causes_a_damaged_image_and_its_containers_to_be_replaced(
    node: Node, pattern
):
    runtime = node.runtime
    image_id = (await runtime.images.inspect(IMAGE)).id
    running, _ = await node.run(*SLEEP, image_id=image_id)
    runtime.keeper.suspect()
    await runtime.keeper.verify_suspects()
    assert (await runtime.containers.inspect(running)).phase is ContainerPhase.RUNNING
    for file in node.machine.paths.data.glob(pattern):
        file.unlink()
    with pytest.raises(ContainerRuntimeError):
        await node.run("/bin/nosuch", image_id=image_id)
    await runtime.keeper.verify_suspects()
    with pytest.raises(ImageNotFound):
        await runtime.images.inspect(IMAGE)
    killed = await runtime.containers.inspect(running)
    assert (killed.phase, killed.exit_code) == (ContainerPhase.EXITED, 137)
    await runtime.images.load(make_image(node.folder))
    assert (await node.run_to_exit("cat", "/image-file"))[1] == "from the image\n"


async def test_exit_of_a_container_is_recorded_later_if_the_first_write_fails(node: Node, monkeypatch):
    container, _ = await node.run(*SLEEP)
    with monkeypatch.context() as patch:
        patch.setattr(KeyValueLog, "append", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        await node.runtime.containers.stop(container, grace=0)
        exited = await wait_for_exit(node.runtime, container)
    await node.runtime.containers.list()
    node.machine.reboot()
    rebooted = open_runtime(node.machine.service.url)
    assert await rebooted.containers.inspect(container) == exited
    await rebooted.close()
