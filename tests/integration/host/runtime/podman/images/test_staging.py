"""Tests that a hostile registry cannot change, block or read the other images in real podman's storage."""

import asyncio
import gzip
import json
import subprocess
import tarfile
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path
from random import Random

import pytest

from edgekube.host.network.netns import run_inside
from edgekube.host.runtime.base import ImageNotFound, ImagePullError
from edgekube.host.runtime.podman.images.options import PullOptions
from edgekube.host.runtime.podman.runtime import open_runtime
from edgekube.lib.net.http1 import HttpError, ServerConnection
from edgekube.lib.oci.manifests import CONFIG_TYPE, LAYER_TYPE, MANIFEST_TYPE
from tests.support.layered_images import configuration, digest, tar

pytestmark = pytest.mark.root
BASE = tar({"base": b"public"})
SECRET = tar({"secret": b"private"})
OTHER = tar({"other": b"hostile"})


def compress(layer):
    return gzip.compress(layer, mtime=0)


class Registry:
    """A registry that checks nothing. A document that is None exists only for HEAD requests."""

    def __init__(self, port):
        self.port = port
        self.documents = {"/v2/": b""}
        self.downloads = []

    def add(self, repository, layers, *, claimed=(), layer_fields=None, **fields):
        """Add an image whose configuration lists the layers `claimed`, and return its name."""

        def blob(data, media_type):
            self.documents[f"/v2/{repository}/blobs/{digest(data)}"] = data
            return {"mediaType": media_type, "digest": digest(data), "size": len(data)}

        manifest = {
            "schemaVersion": 2,
            "config": blob(configuration({digest(each): each for each in claimed or layers}), CONFIG_TYPE),
            "layers": [blob(compress(each), f"{LAYER_TYPE}+gzip") | (layer_fields or {}) for each in layers],
        }
        self.documents[f"/v2/{repository}/manifests/1"] = json.dumps(manifest | fields).encode()
        return f"127.0.0.1:{self.port}/{repository}:1"

    async def serve(self, reader, writer):
        with closing(writer), suppress(OSError, HttpError):
            connection = ServerConnection(reader, writer)
            request = await connection.read_request()
            headers = {"Content-Type": MANIFEST_TYPE, "Connection": "close"}
            if request.method == "HEAD":
                await connection.respond(200 if request.target in self.documents else 404, headers)
            else:
                self.downloads.append(request.target)
                body = self.documents.get(request.target)
                await connection.respond(404 if body is None else 200, headers, body or b"")


def path_of(repository, layer):
    return f"/v2/{repository}/blobs/{digest(compress(layer))}"


@pytest.fixture
def run(machine):
    """Yield a function that calls a test with the node's images, an honest registry and a hostile one."""

    async def main(test):
        runtime = open_runtime(machine.service.url, pulls=PullOptions(service=machine.service))
        registries = (Registry(5000), Registry(5001))
        async with AsyncExitStack() as stack:
            stack.push_async_callback(runtime.close)
            stack.push_async_callback(runtime.images.remove_partial_downloads)
            for each in registries:
                await stack.enter_async_context(
                    await asyncio.start_server(each.serve, "127.0.0.1", each.port)
                )
            await test(runtime.images, *registries)

    yield lambda test: run_inside(Path(f"/proc/{machine.pid1}/ns/net"), lambda: asyncio.run(main(test)))
    machine.podman("rmi", "--all", "--force")


def test_second_manifest_for_an_image_id_changes_nothing(run, machine):
    async def test(images, honest, hostile):
        twin = hostile.add(
            "twin",
            [BASE],
            annotations={"run.oci.seccomp_bpf_data": "x"},
            layer_fields={"urls": ["http://127.0.0.1:5000/foreign"], "annotations": {"run.oci.a": "b"}},
        )
        image_id = await images.pull(twin)
        assert await images.pull(honest.add("app", [BASE])) == image_id
        folder = machine.paths.storage / "overlay-images" / image_id
        [manifest] = {data for file in folder.iterdir() if b"schemaVersion" in (data := file.read_bytes())}
        assert b"run.oci" not in manifest
        assert "/foreign" not in honest.downloads
        assert (await images.inspect(f"127.0.0.1:5001/twin@{digest(manifest)}")).id == image_id
        with pytest.raises(ImageNotFound):
            await images.inspect(f"trusted.example/app@{digest(manifest)}")
        await images.remove(image_id)
        assert not await images.list()

    run(test)


def test_configuration_with_other_layers_does_not_take_the_image_id(run):
    async def test(images, honest, hostile):
        with pytest.raises(ImagePullError, match="not match"):
            await images.pull(hostile.add("twin", [OTHER], claimed=[BASE]))
        assert not await images.list()
        assert await images.pull(honest.add("app", [BASE]))

    run(test)


def test_layer_on_the_node_is_reused_only_if_the_registry_provides_it(run):
    async def test(images, honest, hostile):
        await images.pull(honest.add("private", [SECRET]))
        thieves = [each.add("thief", [SECRET, OTHER]) for each in (honest, hostile)]
        del honest.documents[path_of("thief", SECRET)]
        hostile.documents[path_of("thief", SECRET)] = None
        for name in thieves:
            with pytest.raises(ImagePullError, match="HTTP 404"):
                await images.pull(name)
        assert len(await images.list()) == 1
        await images.pull(honest.add("related", [SECRET, BASE]))
        assert path_of("related", SECRET) not in honest.downloads

    run(test)


@pytest.mark.extended
def test_private_layer_cannot_be_reached_through_its_diff_id_or_its_id_in_podman(run):
    async def test(images, honest, hostile):
        await images.pull(honest.add("private", [BASE, SECRET]))
        # Podman's ID for an upper layer is the hash of this text. A base layer's ID is its diff ID.
        alias = f"{digest(BASE)[7:]}+{digest(SECRET)[7:]}".encode()
        for name in (hostile.add("alias", [alias]), hostile.add("liar", [OTHER], claimed=[SECRET])):
            with pytest.raises(ImagePullError, match="not match"):
                await images.pull(name)
        assert await images.pull(hostile.add("copy", [SECRET]))

    run(test)


@pytest.mark.extended
def test_interrupted_pull_does_not_download_its_finished_layers_again(run):
    async def test(images, honest, hostile):
        await images.pull(hostile.add("app", [BASE, SECRET]))
        name = honest.add("app", [BASE, SECRET])
        del honest.documents[path_of("app", SECRET)]
        with pytest.raises(ImagePullError, match="HTTP 404"):
            await images.pull(name)
        await images.pull(honest.add("app", [BASE, SECRET]))
        assert honest.downloads.count(path_of("app", BASE)) == 1

    run(test)


def test_invalid_manifests_never_reach_podman(run):
    async def test(images, _honest, hostile):
        hostile.add("app", [BASE])
        hostile.documents[f"/v2/app/manifests/{digest(b'')}"] = hostile.documents["/v2/app/manifests/1"]
        for name, reason in {
            f"127.0.0.1:5001/app@{digest(b'')}": "manifest does not match its digest",
            hostile.add("old", [BASE], schemaVersion=1): "schema version 1",
            hostile.add("short", [BASE], claimed=[BASE, OTHER]): "different numbers of layers",
            hostile.add("deep", [b"%d" % each for each in range(257)]): "more than 256 layers",
            hostile.add("edgekube-pull", [BASE]): "reserved",
        }.items():
            with pytest.raises(ImagePullError, match=reason):
                await images.pull(name)

    run(test)


@pytest.mark.extended
def test_unsigned_image_is_validated_under_a_policy_that_rejects_other_registries(
    run, machine, tmp_path, monkeypatch
):
    accepted = {"127.0.0.1:5000": [{"type": "insecureAcceptAnything"}]}
    policy = tmp_path / "policy.json"
    policy.write_text(json.dumps({"default": [{"type": "reject"}], "transports": {"docker": accepted}}))
    monkeypatch.setattr("edgekube.host.runtime.podman.images.pull.POLICY_FILE", policy)

    async def test(images, honest, hostile):
        with pytest.raises(ImagePullError, match=r"policy\.json rejects"):
            await images.pull(hostile.add("app", [BASE]))
        with pytest.raises(ImagePullError, match="not match"):
            await images.pull(honest.add("twin", [OTHER], claimed=[BASE]))
        assert await images.pull(honest.add("app", [BASE]))

    subprocess.run([*machine.enter, "mount", "--bind", policy, "/etc/containers/policy.json"], check=True)
    try:
        run(test)
    finally:
        subprocess.run([*machine.enter, "umount", "/etc/containers/policy.json"], check=True)


def test_tar_headers_cannot_occupy_the_tmpfs(run, machine, monkeypatch):
    def header(number):
        entry = tarfile.TarInfo(Random(number).randbytes(50).hex())
        entry.uid = entry.gid = number
        return entry.tobuf()

    async def test(images, _honest, hostile):
        name = hostile.add("owners", [b"".join(map(header, range(500))) + bytes(1024)])
        with monkeypatch.context() as patch:
            patch.setattr("edgekube.host.runtime.podman.images.worker.MAX_TMPFS_BYTES", 10_000)
            patch.setattr("edgekube.host.runtime.podman.images.worker.MEMORY_POLL_SECONDS", 0.001)
            with pytest.raises(ImagePullError, match="lists of files need more than"):
                await images.pull(name)
        folder = machine.paths.storage / "overlay-layers"
        (folder / ".tmp-left-by-a-killed-podman").write_bytes(bytes(10_000))
        await images.pull(name)
        assert sum(file.lstat().st_size for file in folder.iterdir()) < 3000

    run(test)
