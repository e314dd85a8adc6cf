"""Tests pulls of pushed images with real podman, from a real server that runs in podman's namespace."""

import asyncio
from pathlib import Path

import pytest

from edgekube.api.edge.pushed_images import local_reference
from edgekube.client import kubeconfig
from edgekube.host.network.netns import run_inside
from edgekube.host.runtime.base import ClusterServers, ImagePullError, PullTooLarge, RegistryUnavailable
from edgekube.host.runtime.podman.images.options import PullOptions
from edgekube.host.runtime.podman.runtime import PodmanRuntime
from edgekube.lib.architecture import goarch
from tests.support.pushed_images import server_starter, small_layout

pytestmark = pytest.mark.root


def runtime_for(machine, server, folder):
    """Return a runtime that has the administrator's certificate, and whose first server is down."""
    config = kubeconfig.load((server.plane.paths.kubeconfig,))
    (folder / "client.crt").write_bytes(config.certificate)
    (folder / "client.key").write_bytes(config.key)
    servers = ClusterServers(
        urls=lambda: ("https://127.0.0.1:1", server.url),
        authority=server.plane.paths.api_authority,
        certificate=folder / "client.crt",
        key=folder / "client.key",
    )
    return PodmanRuntime(
        machine.paths.socket, pulls=PullOptions(downloads=folder / "downloads", servers=servers)
    )


def test_pushed_image_is_pulled_from_a_reachable_server(machine, tmp_path, monkeypatch):
    async def test():
        async with server_starter(tmp_path, monkeypatch) as start:
            server = await start()
            images = runtime_for(machine, server, tmp_path).images
            layout = small_layout(tmp_path, size_bytes=3_000_000, architecture=goarch())
            name = local_reference((await server.push(layout)).pushed)
            with pytest.raises(PullTooLarge):
                await images.pull(name, max_bytes=1_000_000)
            image_id = await images.pull(name)
            found = await images.inspect(name)
            assert (found.id, found.names) == (image_id, (name,))
            assert f"sha256:{image_id}" == layout.blobs[0].digest
            await images.remove(name)

            # Only an error that a retry cannot fix may fail a rollout.
            with pytest.raises(RegistryUnavailable, match="has no blob"):
                await images.pull(name.replace("/default.", "/kube-public."))
            foreign = await server.push(small_layout(tmp_path, architecture="s390x"))
            with pytest.raises(ImagePullError, match="It is built for linux/s390x") as failure:
                await images.pull(local_reference(foreign.pushed))
            assert not isinstance(failure.value, RegistryUnavailable)

    run_inside(Path(f"/proc/{machine.pid1}/ns/net"), lambda: asyncio.run(test()))
