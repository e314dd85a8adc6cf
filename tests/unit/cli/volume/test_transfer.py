"""Tests where `edgekube volume export` may write."""

import io
import tarfile

import pytest

from edgekube.cli.parsing import UsageError
from edgekube.cli.volume.archives import pack
from edgekube.cli.volume.transfer import _save


@pytest.mark.parametrize("name", ["old.tar", "new.zip", "new.tar.xz"])
def test_export_refuses_an_existing_file_and_an_unsupported_format(tmp_path, name):
    (tmp_path / "old.tar").touch()
    with pytest.raises(UsageError):
        _save(iter([bytes(10240)]), tmp_path / name)


def test_exported_directory_is_private_but_its_import_is_open_to_any_app(tmp_path):
    blocks = []
    pack(tmp_path, blocks.append, owner=None)
    with tarfile.open(fileobj=io.BytesIO(b"".join(blocks))) as archive:
        assert archive.getmember(".").mode == 0o777
    _save(iter(blocks), tmp_path / "copy")
    assert (tmp_path / "copy").stat().st_mode & 0o777 == 0o700
