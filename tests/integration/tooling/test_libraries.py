"""Tests with the real pip that only the files named in a lock file can be installed."""

import hashlib
import subprocess
import zipfile

import pytest

from tools.libraries import fetch_wheels
from tools.lock import read_pins


def test_wheel_that_differs_from_its_hash_is_refused(tmp_path, monkeypatch, capfd):
    wheel = tmp_path / "sample-1.0-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr(
            "sample-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: sample\nVersion: 1.0\n"
        )
        archive.writestr("sample-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\n")
    lock = tmp_path / "lock.txt"
    lock.write_text(f"sample==1.0 \\\n    --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}\n")
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    fetch_wheels(read_pins(lock), tmp_path / "original")
    assert (tmp_path / "original" / wheel.name).exists()

    with zipfile.ZipFile(wheel, "a") as archive:
        archive.writestr("sample.py", "")
    with pytest.raises(subprocess.CalledProcessError):
        fetch_wheels(read_pins(lock), tmp_path / "changed")
    assert "DO NOT MATCH THE HASHES" in capfd.readouterr().err
    assert not (tmp_path / "changed" / wheel.name).exists()
