"""Checks that a power cut of a booted test machine loses unsynced data, which other suites rely on."""

import os

import pytest

from tests.support.machines.images import Image
from tests.support.machines.nspawn import Lan


@pytest.mark.timeout(600)
def test_booted_machine_loses_only_unsynced_data_in_a_power_cut():
    with Lan(f"cut{os.getpid()}") as lan:
        machine = lan.create("m11", Image("bookworm"), host=11, repository=False)
        machine.start()
        machine.run("echo a > /root/unsynced; echo b > /root/synced; sync /root/synced")
        machine.power_off()
        machine.start()
        assert machine.attempt("cat /root/unsynced /root/synced").stdout == "b\n"
    assert not lan.directory.exists()
