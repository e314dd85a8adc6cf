"""Parts of images as volumes: an image of several layers is one folder."""

from pathlib import Path

import pytest

from edgekube.runtime.base import InvalidContainerSpec
from edgekube.runtime.spec import Mount
from tests.support.runtime.podman_node import Node, node

__all__ = ["node"]
pytestmark = pytest.mark.root
LAYERED = "localhost/layered:1"


def part(node: Node, sub_path: str):
    mount = Mount(source=LAYERED, target="/x", read_only=True, image=True, sub_path=sub_path)
    return node.runtime.containers._image_mounts.resolve(node.spec(mounts=(mount,)))


async def test_a_part_of_an_image_comes_from_all_its_layers(node):
    made, _ = await node.ended(
        "sh", "-c", "echo new > /bin/new; echo x > /image-file; touch /alone; busybox ln -s loop /loop"
    )
    node.machine.podman("commit", "-q", "-c", f"LABEL long={'x' * 9000}", made.id, LAYERED)
    assert 9000 < (await node.runtime.images.inspect(LAYERED)).label_bytes < 10_000
    (mount,) = (await part(node, "bin")).mounts
    assert (mount.image, mount.read_only) == (False, True)
    assert (Path(mount.source) / "new").read_text() == "new\n"
    assert (Path(mount.source) / "busybox").exists()
    for wrong in ("nothing", "../../..", "loop/x"):
        with pytest.raises(InvalidContainerSpec, match="does not exist"):
            await part(node, wrong)
    root = Path(mount.source).parent
    assert root.is_mount()
    await node.runtime.containers.remove(made.id)
    await node.runtime.images.remove(LAYERED)
    assert not root.exists()
