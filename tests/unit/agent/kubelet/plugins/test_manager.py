"""Test that plugins are served again after a loop of the plugin manager has failed."""

import asyncio
import socket
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from edgekube.agent.kubelet.plugins import device_plugin, manager, registration
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Component, supervise
from tests.support.kubelet.standby import running
from tests.support.loops import BreakableSupervisor


@pytest.mark.looptime
@pytest.mark.parametrize("crash", [False, True])
async def test_device_plugin_has_one_follower_after_each_loop_has_failed(harness, monkeypatch, crash):
    async def register(_socket, *, add_devices, **_others):
        add_devices("example.org/camera", "camera.sock")
        await asyncio.Event().wait()

    monkeypatch.setattr(registration, "register", register)
    monkeypatch.setattr(device_plugin, "follow_devices", lambda *_args, **_options: asyncio.Event().wait())
    monkeypatch.setattr(manager, "is_shared", lambda _path: True)
    monkeypatch.setattr(manager, "_load", AsyncMock())
    monkeypatch.chdir(harness.folder)  # The path of a socket must be short.
    (harness.folder / manager.REGISTRY).mkdir()
    with socket.socket(socket.AF_UNIX) as plugin:
        plugin.bind(f"{manager.REGISTRY}/camera.sock")
    plugins = manager.PluginManager(replace(harness.config(), root_dir=Path()), None, changed=lambda: None)
    supervisor = BreakableSupervisor(Problems())
    paths = ["plugins", "plugins/camera.sock", "plugins/example.org/camera"]
    with supervisor.supervising():
        async with running(supervise(Component("plugins", plugins.run))):
            for path in paths:
                await supervisor.break_loop(path, crash=crash)
                await asyncio.sleep(1)
                assert sorted(each.path for each in supervisor.loops) == paths
