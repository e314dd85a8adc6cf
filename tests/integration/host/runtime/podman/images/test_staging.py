"""Tests that a hostile registry cannot change, block or read the other images in real podman's storage."""

import json
import subprocess
import tarfile
from contextlib import suppress
from functools import partial
from random import Random

import pytest

from edgekube.host.runtime.base import ContainerRuntimeError, ImageNotFound, ImagePullError
from edgekube.host.runtime.podman.private_files.index import (
    Index,
    Selection,
    locked_index,
    read_index,
    write_index,
)
from edgekube.host.runtime.podman.private_files.keeper import ImageKeeper
from edgekube.host.runtime.podman.private_files.paths import StoragePaths
from edgekube.lib.oci.reference import parse_reference
from tests.support.layered_images import digest, tar
from tests.support.runtime.hostile_registry import path_of, run_with_registries

pytestmark = pytest.mark.root
BASE = tar({"base": b"public"})
SECRET = tar({"secret": b"private"})
OTHER = tar({"other": b"hostile"})


@pytest.fixture
def run(machine):
    return partial(run_with_registries, machine)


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


@pytest.mark.parametrize("kills", [2, 100])
def test_images_that_killed_podmans_have_begun_do_not_get_another_one_removed(
    run, machine, monkeypatch, kills
):
    paths = StoragePaths(machine.paths.storage, machine.paths.data)
    remove_unfinished = ImageKeeper.remove_unfinished
    unused_ids = [f"{number:064}" for number in range(kills)]

    def begin_image():
        """List an image as podman does before it stores the manifest."""
        with locked_index(paths) as index:
            begun = {"id": unused_ids.pop(), "layer": digest(BASE).removeprefix("sha256:")}
            write_index(paths, Index(index.layers, {begun["id"]: begun, **index.images}))

    async def remove_and_begin_another(keeper):
        await remove_unfinished(keeper)
        if unused_ids:
            begin_image()

    monkeypatch.setattr("edgekube.host.runtime.podman.private_files.keeper.COMMIT_SECONDS", 0)
    monkeypatch.setattr(ImageKeeper, "remove_unfinished", remove_and_begin_another)

    async def test(images, honest, _hostile):
        image_id = await images.pull(name := honest.add("app", [BASE]))
        twin = honest.add("twin", [BASE])
        begin_image()
        if kills > 2:
            with suppress(ContainerRuntimeError):
                await images.pull(twin)
            unused_ids.clear()
        assert await images.pull(twin) == image_id
        assert (await images.inspect(name)).id == image_id

    run(test)


@pytest.mark.attack("user", "fills a node's memory with the entries of many small layers")
def test_pulls_stop_while_the_entries_of_images_cost_too_much_memory(run, machine, monkeypatch):
    layers = [tar({str(number): b""}) for number in range(12)]
    # A fifth of this is enough for one image with a few layers.
    monkeypatch.setattr(
        "edgekube.host.runtime.podman.private_files.image_list.machine_memory_bytes", lambda: 1 << 20
    )

    async def test(images, honest, hostile):
        deep = await images.pull(hostile.add("deep", layers))
        with pytest.raises(ImagePullError, match="too many images and layers"):
            await images.pull(honest.add("app", [BASE]))
        (listed,) = await images.list()
        assert listed.memory_bytes > 12 * 20_000
        # An interrupted pull also leaves layers that belong to no image.
        with locked_index(paths := StoragePaths(machine.paths.storage, machine.paths.data)) as index:
            write_index(paths, index.without(Selection(images=frozenset({deep}))))
        assert await images.pull(honest.add("app", [BASE]))

    run(test)


@pytest.mark.attack("user", "blocks a node's pulls with the layers of failed pulls")
def test_layers_of_failed_pulls_are_removed_long_before_they_block_other_pulls(run, machine, monkeypatch):
    monkeypatch.setattr("edgekube.host.runtime.podman.private_files.image_list.MAX_LEFTOVER_LAYERS", 3)
    paths = StoragePaths(machine.paths.storage, machine.paths.data)

    async def test(images, _honest, hostile):
        counts = []
        for attempt in range(3):
            layers = [tar({f"{attempt}-{number}": b""}) for number in range(2)]
            name = hostile.add("broken", [*layers, b"This is no tar archive." * 100])
            with pytest.raises(ImagePullError):
                await images.pull(name)
            counts.append(len(read_index(paths).finished().layers))
        # A few layers stay, so that an interrupted pull can resume.
        assert counts == [2, 4, 2]

    run(test)


@pytest.mark.attack("user", "fills a node's memory with many names for one image")
def test_removed_names_do_not_accumulate_in_the_index(run, machine, monkeypatch):
    monkeypatch.setattr("edgekube.host.runtime.podman.private_files.index.MAX_FORMER_NAMES", 2)
    paths = StoragePaths(machine.paths.storage, machine.paths.data)

    async def test(images, honest, hostile):
        image_id = await images.pull(kept := honest.add("app", [BASE]))
        await images.pull(twin := hostile.add("twin", [BASE]))
        (listed,) = await images.list()
        for name in (twin, *(each for each in listed.digests if "twin" in each)):
            await images.untag(parse_reference(name).as_tag.exact)
        (listed,) = await images.list()
        assert (listed.names, len(listed.digests)) == ((kept,), 1)
        assert "twin" not in paths.image_index.read_text()
        assert await images.pull(twin) == image_id

    run(test)
