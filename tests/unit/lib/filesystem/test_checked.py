"""Tests that files with a checksum reveal every kind of damage."""

import pytest

from edgekube.lib.filesystem.checked import DamagedFile, read_checked, write_checked


@pytest.mark.parametrize("data", [b"", b"123456789", b"two\nlines\n"])
def test_intact_file_returns_its_data(tmp_path, data):
    write_checked(tmp_path / "file", data)
    assert read_checked(tmp_path / "file") == data


def test_checksum_line_holds_the_standard_crc32(tmp_path):
    write_checked(tmp_path / "file", b"123456789")
    assert (tmp_path / "file").read_bytes() == b"123456789\n# crc32:cbf43926\n"


def test_every_truncation_and_every_flipped_bit_is_detected(tmp_path):
    path = tmp_path / "file"
    write_checked(path, b'{"name": "node1"}')
    intact = path.read_bytes()
    truncated = [intact[:length] for length in range(len(intact))]
    flipped = [(int.from_bytes(intact) ^ 1 << bit).to_bytes(len(intact)) for bit in range(8 * len(intact))]
    for content in (*truncated, *flipped):
        path.write_bytes(content)
        with pytest.raises(DamagedFile, match="does not match its checksum"):
            read_checked(path)
