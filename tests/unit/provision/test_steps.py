"""Steps of provisioning; `make system-test SUITE=emulated_board ALLOW=all` cuts the power of a real FAT partition after them."""

import os

from edgekube.provision.steps import FileChange


def test_a_file_is_synced_under_its_final_name(tmp_path, monkeypatch):
    synced = []
    file = tmp_path / "config.txt"
    monkeypatch.setattr(
        os, "fsync", lambda descriptor: synced.append(os.readlink(f"/proc/self/fd/{descriptor}"))
    )
    FileChange(file, None, b"arm_64bit=1\n").apply()
    assert synced[1:] == [str(file), str(tmp_path)]
