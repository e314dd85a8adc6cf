"""Tests the settings of the systemd units."""

from edgekube.install import units
from edgekube.install.settings import SERVER


def test_processes_of_pods_do_not_count_against_a_limit_of_the_helper_programs():
    assert "LimitNPROC=infinity" in units._BODY[SERVER].splitlines()


def test_server_cannot_change_cgroups():
    lines = units._BODY[SERVER].splitlines()
    assert "ProtectControlGroups=yes" in lines
    assert not [line for line in lines if "/sys/" in line]
