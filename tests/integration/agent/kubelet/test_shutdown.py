"""Tests the detection of a shutdown, which runs systemctl or a stand-in."""

import sys

import pytest

from edgekube.agent.kubelet.shutdown import (
    is_machine_shutting_down,
)


@pytest.mark.parametrize(
    ("systemd_state", "stops"), [("stopping", True), ("running", False), ("degraded", False), ("", False)]
)
async def test_machine_shutdown_is_detected_from_systemd_state(tmp_path, monkeypatch, systemd_state, stops):
    monkeypatch.setattr("edgekube.agent.kubelet.shutdown.SYSTEMD_TIMEOUT_SECONDS", 60)
    command = (sys.executable, "-S", "-c", f"print({systemd_state!r})")
    assert await is_machine_shutting_down(tmp_path, command=command) is stops


async def test_machine_shutdown_is_detected_from_marker_file_without_systemd(tmp_path):
    assert await is_machine_shutting_down(tmp_path, command=("/nonexistent/systemctl",)) is False
    (tmp_path / "shutdown").touch()
    assert await is_machine_shutting_down(tmp_path, command=("/nonexistent/systemctl",)) is True
