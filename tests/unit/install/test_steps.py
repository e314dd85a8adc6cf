"""Tests the durability of provisioning steps.

`make system-test SUITE=platforms/emulated_board ALLOW=all` also cuts the power to a real FAT partition after
these steps.
"""

import os

from edgekube.install.steps import FileChange


def test_provisioning_fsyncs_a_changed_file_after_renaming_it_and_then_its_directory(tmp_path, monkeypatch):
    synced = []
    file = tmp_path / "config.txt"
    monkeypatch.setattr(
        os, "fsync", lambda descriptor: synced.append(os.readlink(f"/proc/self/fd/{descriptor}"))
    )
    FileChange(file, None, b"arm_64bit=1\n").apply()
    assert synced[1:] == [str(file), str(tmp_path)]
