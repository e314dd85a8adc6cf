"""Runs kernel_checks.py, which boots a virtual machine with a failing NVMe drive and a USB serial adapter."""

import pytest

from tests.system.platforms.hardware import kernel_checks


# tools/vm enforces its own time limit.
@pytest.mark.timeout(0)
def test_nvme_drive_failures_and_usb_serial_adapters_are_detected(monkeypatch):
    monkeypatch.setenv("VM_MEMORY", "1024")
    assert kernel_checks.run_on_host() == 0
