"""Runs the checks that need a real kernel in virtual machines."""

import subprocess

import pytest

from tests.support.paths import REPO_ROOT
from tests.system.platforms.hardware import kernel_checks


# tools/vm enforces its own time limit.
@pytest.mark.timeout(0)
def test_drive_sensors_usb_serial_adapters_and_zram_work(monkeypatch):
    monkeypatch.setenv("VM_MEMORY", "1024")
    assert kernel_checks.run_on_host() == 0


@pytest.mark.timeout(0)
def test_containers_and_the_broker_work_with_apparmor():
    debian13 = REPO_ROOT / "tools/debian13"
    subprocess.run([debian13, "make", ".venv/test.stamp"], check=True)
    checks = ".venv/bin/pytest --noconftest --timeout 600 tests/system/platforms/hardware/apparmor_checks.py"
    subprocess.run(
        [debian13, "env", "VM_PACKAGES=apparmor", "VM_MEMORY=1536", "tools/vm", checks], check=True
    )
