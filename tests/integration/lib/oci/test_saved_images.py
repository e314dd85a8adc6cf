"""Test reading image archives that other programs have compressed."""

import subprocess

import pytest

from edgekube.host.runtime.image_archive import write_archive
from edgekube.lib.oci import saved_images
from edgekube.lib.oci.saved_images import read_decompressed, read_image_names


@pytest.mark.parametrize("program", ["gzip", "zstd", "lz4"])
def test_compressed_archive_is_read_unless_it_is_truncated(tmp_path, program):
    plain = tmp_path / "app.tar"
    write_archive(plain, "app:1", files={"data": bytes(3 << 20)})
    compressed = subprocess.run([program, "-c", plain], capture_output=True, check=True).stdout
    archive = tmp_path / "compressed"
    archive.write_bytes(compressed)
    assert read_image_names(archive) == ("app:1",)
    assert b"".join(read_decompressed(archive)) == plain.read_bytes()
    archive.write_bytes(compressed[:-20])
    with pytest.raises(ValueError, match="damaged or incomplete"):
        list(read_decompressed(archive))


def test_hung_decompressor_is_killed(tmp_path, monkeypatch):
    program = tmp_path / "program"
    program.write_text("#!/bin/sh\nexec sleep 30\n")
    program.chmod(0o700)
    monkeypatch.setattr(saved_images, "PROGRAMS", {b"#!/b": program})
    monkeypatch.setattr(saved_images, "MAX_SILENCE_SECONDS", 0.01)
    with pytest.raises(TimeoutError):
        list(read_decompressed(program))
