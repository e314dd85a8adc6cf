"""Test updates of pushed images with a real server, xdelta3 and podman.

A pull with the download limit LIMIT succeeds only if it downloads none of the large layers.
"""

import asyncio
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from edgekube.api.edge.pushed_images import local_reference
from edgekube.client import kubeconfig
from edgekube.host.network.netns import run_inside
from edgekube.host.runtime.base import ClusterServers, PullTooLarge, RegistryUnavailable
from edgekube.host.runtime.podman.images import deltas
from edgekube.host.runtime.podman.images.options import PullOptions
from edgekube.host.runtime.podman.runtime import PodmanRuntime, open_runtime
from edgekube.host.runtime.registry import deltas as protocol
from tests.support.layered_images import configuration, data_of, digest, layout_of, tar
from tests.support.pushed_images import Server, server_starter
from tests.support.runtime.machine import PodmanMachine

SIZE = 200_000
LIMIT = 20_000


def image(lower, upper):
    """Return two large layers with these versions. The first also has a whiteout and unusual names."""
    unusual = {".wh.gone": b"", "link": "lower", "caf\udce9": b"Latin-1", "deep/" * 40 + "file": b"long"}
    return {
        "RUN install": tar({"lower": data_of(lower, size=SIZE)} | unusual),
        "COPY code": tar({"upper": data_of(upper, size=SIZE, seed=1)}),
    }


@dataclass
class Node:
    """A podman runtime that pulls from a server."""

    server: Server
    runtime: PodmanRuntime
    data: Path
    folder: Path
    fallbacks: list[str] = field(default_factory=list)

    async def pull(self, layers, *, max_bytes=LIMIT, namespace="default"):
        """Push an image, pull it, and check its ID and the files of its layers."""
        result = await self.server.push(layout_of(self.folder, "app:1", layers), namespace=namespace)
        name = local_reference(result.pushed)
        image_id = await self.runtime.images.pull(
            name, max_bytes=max_bytes, on_fallback=self.fallbacks.append
        )
        assert (await self.runtime.images.inspect(name)).id == image_id == digest(configuration(layers))[7:]
        assert not any((self.data / "downloads").iterdir())
        for name, layer in zip(("lower", "upper"), layers.values(), strict=True):
            assert any(file.read_bytes() in layer for file in self.data.glob(f"layers/*/diff/{name}"))

    async def pull_in_full(self, layers, **options):
        with pytest.raises(PullTooLarge):
            await self.pull(layers, **options)
        await self.pull(layers, max_bytes=None, **options)


@pytest.fixture
def run_on_node(tmp_path, monkeypatch):
    """Yield a function that calls a test with a new `Node`, in podman's network namespace."""

    async def main(test):
        async with server_starter(tmp_path, monkeypatch) as start:
            server = await start()
            config = kubeconfig.load((server.plane.paths.kubeconfig,))
            files = {name: tmp_path / name for name in ("authority", "certificate", "key")}
            for name, file in files.items():
                file.write_bytes(getattr(config, name))
            servers = ClusterServers(urls=lambda: [server.url], **files)
            runtime = open_runtime(
                machine.service.url, pulls=PullOptions(servers=servers, service=machine.service)
            )
            try:
                await test(Node(server, runtime, machine.paths.data, tmp_path))
            finally:
                await runtime.close()

    with closing(PodmanMachine()) as machine:
        machine.start()
        yield lambda test: run_inside(Path(f"/proc/{machine.pid1}/ns/net"), lambda: asyncio.run(main(test)))


@pytest.mark.root
def test_changed_layers_are_rebuilt_from_deltas_and_reused(run_on_node):
    async def test(node):
        await node.pull_in_full(image(1, 1))
        await node.pull(image(2, 2))
        # Podman knows the unchanged layer only by its diff ID, and must copy it onto a new parent.
        await node.pull(image(3, 2))
        assert node.fallbacks == []

    run_on_node(test)


@pytest.mark.root
@pytest.mark.extended
def test_any_doubt_about_a_delta_causes_a_full_pull(run_on_node, monkeypatch):
    async def write_wrong_layer(_base, _delta, *, output, max_bytes):
        output.write(bytes(max_bytes))

    async def test(node):
        await node.pull(image(1, 1), max_bytes=None)
        await node.pull(image(1, 2))

        await node.server.create_namespace("shop")
        await node.pull_in_full(image(1, 3), namespace="shop")

        for file in node.data.glob("layers/*/diff/upper"):
            file.write_bytes(file.read_bytes()[::-1])
        await node.pull_in_full(image(1, 4))
        assert "xdelta3 failed" in "".join(node.fallbacks)
        # Podman downloads the damaged layer, unless its cache maps the compressed digest to the local copy.
        # In that case, the node removes the copy and can use a delta. Both must result in intact files.
        await node.pull(image(2, 2), max_bytes=None)
        assert "podman cannot use the node's layers" in "".join(node.fallbacks)

        with monkeypatch.context() as server:
            server.setattr("edgekube.server.images.deltas.TIME_LIMIT_SECONDS", 0)
            with pytest.raises(RegistryUnavailable, match="the server is too busy"):
                await node.pull(image(2, 7))
            await node.pull(image(2, 7), max_bytes=None)
        assert node.fallbacks[-1] == "the server was too busy to create it"

        monkeypatch.setattr(deltas, "apply_delta", write_wrong_layer)
        await node.pull_in_full(image(2, 5))
        assert "the result does not match the digest" in "".join(node.fallbacks)

        monkeypatch.setattr(protocol, "PROGRAM", "missing-xdelta3")
        await node.pull_in_full(image(2, 6))
        assert "sudo apt-get install -y missing-xdelta3" in "".join(node.fallbacks)

    run_on_node(test)


@pytest.mark.root
@pytest.mark.extended
@pytest.mark.parametrize("content", [bytes(2 * SIZE), b"", None], ids=["changed", "emptied", "deleted"])
def test_pull_replaces_a_damaged_layer_that_podman_reuses(run_on_node, content):
    async def test(node):
        await node.pull(image(1, 1), max_bytes=None)
        [file] = node.data.glob("layers/*/diff/upper")
        file.unlink()
        if content is not None:
            file.write_bytes(content)
        await node.pull(image(2, 1), max_bytes=None)
        [file] = node.data.glob("layers/*/diff/upper")
        assert file.read_bytes() == data_of(1, size=SIZE, seed=1)

    run_on_node(test)
