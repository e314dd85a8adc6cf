"""Converts image archives, and reads the resulting blobs."""

import json

import pytest

from edgekube.lib.oci.image_layout import build_layout
from tests.support.layered_images import digest, tar

LAYERS = {"ADD base": tar({"base": b"base"}), "COPY app": tar({"app": b"app"})}


@pytest.fixture
def build(tmp_path):
    def build(*archives, image="myapp:1"):
        (tmp_path / "blobs").mkdir(exist_ok=True)
        return build_layout(archives, tmp_path / "blobs", image=image)

    return build


def blobs_of(layout):
    blobs = {blob.digest: blob.path.read_bytes() for blob in layout.blobs}
    assert [(digest(data), len(data)) for data in blobs.values()] == [
        (blob.digest, blob.size) for blob in layout.blobs
    ]
    return blobs


def layers_of(layout, number=0):
    return [blobs_of(layout)[each["digest"]] for each in json.loads(layout.manifests[number].data)["layers"]]
