"""Test the conversion of image archives into the blobs and manifests of a registry."""

import gzip
import json

import pytest

from edgekube.lib.oci.saved_images import read_images
from tests.support.image_layouts import LAYERS, build, layers_of
from tests.support.layered_images import configuration, digest, tar, write_image

__all__ = ["build"]


def test_archives_of_two_platforms_become_one_reproducible_index(tmp_path, build):
    image_id = write_image(tmp_path / "a.tar", "localhost/myapp:1", LAYERS, platform="linux/arm/v7")
    write_image(tmp_path / "b.tar", "other:2", LAYERS, platform="linux/arm64/v8")
    (tmp_path / "b.tar").write_bytes(gzip.compress((tmp_path / "b.tar").read_bytes()))
    layout = build(tmp_path / "a.tar", tmp_path / "b.tar")
    *manifests, index = layout.manifests
    assert layout.platforms == ("linux/arm/v7", "linux/arm64")
    assert [(each["digest"], each["platform"]) for each in json.loads(index.data)["manifests"]] == [
        (digest(manifests[0].data), {"os": "linux", "architecture": "arm", "variant": "v7"}),
        (digest(manifests[1].data), {"os": "linux", "architecture": "arm64"}),
    ]
    assert json.loads(manifests[0].data)["config"]["digest"] == f"sha256:{image_id}"
    assert [gzip.decompress(layer) for layer in layers_of(layout)] == list(LAYERS.values())
    assert len(layout.blobs) == 4
    # RFC 1952: the flags and the time follow the first three bytes.
    assert layers_of(layout)[0][3:8] == bytes(5)
    assert build(tmp_path / "b.tar", tmp_path / "a.tar").manifests == layout.manifests


def test_nested_oci_index_keeps_compressed_layers_and_skips_attestations_and_absent_platforms(
    tmp_path, build
):
    files = {}

    def add(content):
        data = content if isinstance(content, bytes) else json.dumps(content).encode()
        files[f"blobs/sha256/{digest(data)[7:]}"] = data
        return {"digest": digest(data)}

    compressed = [gzip.compress(layer, 1) for layer in LAYERS.values()]
    absent = {"digest": digest(b"absent")}
    manifests = [
        add({"config": add(configuration(LAYERS, platform=platform)), "layers": layers})
        for platform, layers in {
            "linux/arm64": [add(layer) for layer in compressed],
            "linux/amd64": [absent, absent],
            "unknown/unknown": [add(b"{}")],
        }.items()
    ]
    files["index.json"] = json.dumps({"manifests": [add({"manifests": [*manifests, absent]})]}).encode()
    (tmp_path / "oci.tar").write_bytes(tar(files))
    layout = build(tmp_path / "oci.tar")
    assert (layout.platforms, layers_of(layout)) == (("linux/arm64",), compressed)
    assert [image.config.architecture for image in read_images(tmp_path / "oci.tar")] == ["arm64", "unknown"]


def test_image_is_selected_by_name_and_linked_layer_is_followed(tmp_path, build):
    files = {"a/layer.tar": LAYERS["ADD base"], "b/layer.tar": "../a/layer.tar"}
    files["one.json"] = configuration({"ADD base": LAYERS["ADD base"]})
    files["two.json"] = configuration(dict.fromkeys("ab", LAYERS["ADD base"]))
    images = [
        {"Config": "one.json", "RepoTags": ["other:1"], "Layers": ["a/layer.tar"]},
        {"Config": "two.json", "RepoTags": ["localhost/myapp:1"], "Layers": ["a/layer.tar", "b/layer.tar"]},
    ]
    (tmp_path / "a.tar").write_bytes(tar(files | {"manifest.json": json.dumps(images).encode()}))
    assert list(map(gzip.decompress, layers_of(build(tmp_path / "a.tar")))) == [LAYERS["ADD base"]] * 2
    with pytest.raises(ValueError, match=r"several images \(.*myapp:1, .*other:1\), and none is named x:1"):
        build(tmp_path / "a.tar", image="x:1")


def test_two_images_for_one_platform_are_refused(tmp_path, build):
    write_image(tmp_path / "a.tar", "myapp:1", LAYERS, platform="linux/arm64")
    write_image(tmp_path / "b.tar", "myapp:1", LAYERS, platform="linux/arm64", command=("other",))
    assert build(tmp_path / "a.tar", tmp_path / "a.tar").platforms == ("linux/arm64",)
    with pytest.raises(ValueError, match=r"b\.tar contains a second image for linux/arm64"):
        build(tmp_path / "a.tar", tmp_path / "b.tar")


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda data: data.replace(b"base\0\0", b"vase\0\0"), "does not match its digest"),
        (lambda data: data[:5000], "not a valid image archive"),
        (lambda _: tar({"readme": b"text"}), "contains no complete Linux image"),
    ],
)
def test_damaged_archive_is_refused(tmp_path, build, damage, message):
    archive = tmp_path / "a.tar"
    write_image(archive, "myapp:1", LAYERS)
    assert build(archive).blobs
    archive.write_bytes(damage(archive.read_bytes()))
    with pytest.raises(ValueError, match=message):
        build(archive)
