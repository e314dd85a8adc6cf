"""Test image volumes with a subPath, which present all layers of an image as one directory."""

from pathlib import Path

import pytest

from edgekube.host.runtime.base import InvalidContainerSpec
from edgekube.host.runtime.spec import Mount
from tests.support.runtime.podman_node import Node, node

__all__ = ["node"]
pytestmark = pytest.mark.root
LAYERED = "localhost/layered:1"


def resolve_sub_path(node: Node, sub_path: str):
    mount = Mount(source=LAYERED, target="/x", read_only=True, image=True, sub_path=sub_path)
    return node.runtime.images._mounts.resolve(node.spec(mounts=(mount,)))


async def test_image_volume_sub_path_merges_all_layers(node):
    container, _ = await node.run_to_exit(
        "sh", "-c", "echo new > /bin/new; echo x > /image-file; touch /alone; busybox ln -s loop /loop"
    )
    node.machine.podman("commit", "-q", "-c", f"LABEL long={'x' * 9000}", container.id, LAYERED)
    assert 9000 < (await node.runtime.images.inspect(LAYERED)).label_bytes < 10_000
    (mount,) = (await resolve_sub_path(node, "bin")).mounts
    assert (mount.image, mount.read_only) == (False, True)
    assert (Path(mount.source) / "new").read_text() == "new\n"
    assert (Path(mount.source) / "busybox").exists()
    for invalid_path in ("nothing", "../../..", "loop/x"):
        with pytest.raises(InvalidContainerSpec, match="does not exist"):
            await resolve_sub_path(node, invalid_path)
    root = Path(mount.source).parent
    assert root.is_mount()
    await node.runtime.containers.remove(container.id)
    await node.runtime.images.remove(LAYERED)
    assert not root.exists()
