"""Tests how the failures of a device plugin are logged."""

import pytest

from edgekube.agent.kubelet.devices.manager import DeviceManager
from edgekube.agent.kubelet.plugins import device_plugin
from edgekube.lib.net import grpc


@pytest.mark.looptime
async def test_each_cause_is_logged_once_until_the_plugin_responds(harness, monkeypatch, caplog):
    socket = harness.folder / "camera.sock"
    socket.touch()
    outcomes = ["was refused", "was reset"] * 3 + ["", "was reset"]

    async def watch(_socket, _method, *, reply, on_reply, **_others):
        cause = outcomes.pop(0)
        if not outcomes:
            socket.unlink()
        if cause:
            raise grpc.TransportError(cause)
        on_reply(reply())

    monkeypatch.setattr(grpc, "watch", watch)
    devices = DeviceManager(harness.config(), lambda: None)
    await device_plugin.follow_devices(socket, "example.org/camera", devices=devices)
    assert (caplog.text.count("was refused"), caplog.text.count("was reset")) == (1, 2)
