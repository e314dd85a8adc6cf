"""Tests where `edgekube volume export` may write."""

import pytest

from edgekube.cli.parsing import UsageError
from edgekube.cli.volume.transfer import _save


@pytest.mark.parametrize("name", ["old.tar", "new.zip", "new.tar.xz"])
def test_export_refuses_an_existing_file_and_an_unsupported_format(tmp_path, name):
    (tmp_path / "old.tar").touch()
    with pytest.raises(UsageError):
        _save(iter([bytes(10240)]), tmp_path / name)
