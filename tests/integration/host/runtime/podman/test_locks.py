"""Tests that one pod or namespace cannot take all of real podman's locks."""

import asyncio

import pytest

from edgekube.host.runtime.base import InvalidContainerSpec
from edgekube.host.runtime.image_archive import write_archive
from edgekube.host.runtime.podman import locks
from edgekube.host.runtime.podman.runtime import open_runtime
from tests.support.runtime.podman_node import node

__all__ = ["node"]
pytestmark = pytest.mark.root


async def test_containers_and_image_volumes_count_against_the_pod_and_its_namespace(
    node, tmp_path, monkeypatch
):
    monkeypatch.setattr(locks, "MAX_POD_LOCKS", 5)
    monkeypatch.setattr(locks, "MAX_NAMESPACE_LOCKS", 8)
    write_archive(tmp_path / "volumes.tar", "localhost/volumes:1", files={"a": b""}, volumes=("/b", "/c"))
    await node.runtime.images.load(tmp_path / "volumes.tar")

    def create(namespace, pod, runtime=node.runtime):
        labels = {"edgekube.io/pod-uid": pod, "edgekube.io/pod-namespace": namespace}
        return runtime.containers.create(node.spec("true", image="localhost/volumes:1", labels=labels))

    results = await asyncio.gather(create("shop", "a"), create("shop", "a"), return_exceptions=True)
    assert sum("the pod would have 6" in str(each) for each in results) == 1
    second = await create("shop", "b")
    restarted = open_runtime(node.machine.service.url)
    with pytest.raises(InvalidContainerSpec, match="the namespace would have 9"):
        await create("shop", "c", restarted)
    await restarted.close()
    await create("other", "d")
    await node.runtime.containers.remove(second)
    await create("shop", "c")
