"""Test that a hostile layer cannot make its export read other files. Real layers are tested with deltas."""

import base64
import gzip
import io
import json
import os

import pytest

from edgekube.host.runtime.podman.images.deltas import FALLBACK_ERRORS
from edgekube.host.runtime.podman.private_files.layer_export import export_layer
from edgekube.lib.filesystem.beneath import PathEscapes
from edgekube.lib.formats.decoding import MalformedData


@pytest.mark.attack("pod", "makes the base of a delta include a file of the host")
def test_only_regular_files_inside_the_layer_are_exported(tmp_path):
    layer = tmp_path / "diff"
    layer.mkdir()
    (tmp_path / "secret").write_text("host")
    (layer / "file").write_text("data")
    (layer / "link").symlink_to(tmp_path / "secret")
    os.mkfifo(layer / "pipe")

    def export(name, *, repeats=1):
        header = {"type": 2, "payload": base64.b64encode(b"head").decode()}
        entries = [header, *[{"type": 1, "name": name, "size": 4}] * repeats]
        (tmp_path / "headers").write_bytes(gzip.compress("\n".join(map(json.dumps, entries)).encode()))
        output = io.BytesIO()
        export_layer(layer, tmp_path / "headers", output=output, size=8)
        return output.getvalue()

    assert export("file") == b"headdata"
    for name in ("link", "../secret"):
        with pytest.raises(PathEscapes):
            export(name)
    with pytest.raises(OSError, match="not a regular file"):
        export("pipe")
    with pytest.raises(MalformedData, match="do not add up"):
        export("file", repeats=2)


@pytest.mark.parametrize("unknown", [b'{"type":3,"payload":"aGVhZA=="}', b'{"kind":"segment"}'])
def test_tar_headers_in_an_unknown_format_raise_the_error_that_causes_a_full_pull(tmp_path, unknown):
    headers = tmp_path / "headers"
    headers.write_bytes(gzip.compress(b'{"type":2,"payload":"aGVhZA=="}'))
    export_layer(tmp_path, headers, output=io.BytesIO(), size=4)
    headers.write_bytes(gzip.compress(unknown))
    with pytest.raises(FALLBACK_ERRORS):
        export_layer(tmp_path, headers, output=io.BytesIO(), size=4)
