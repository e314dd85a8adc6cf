"""Test DRA claim handling with a grpcio driver, across failures, agent restarts and reboots."""

import asyncio
import tempfile
from pathlib import Path

import pytest

from edgekube.agent.kubelet.devices.manager import DeviceError
from edgekube.agent.kubelet.plugins.dra_manager import DraManager
from edgekube.agent.kubelet.plugins.registration import register
from edgekube.api.edge.devices import GONE_DRIVERS_ANNOTATION
from edgekube.api.edge.resource_claims import ClaimedDevices
from edgekube.api.types import meta_v1
from edgekube.lib.filesystem.checked import write_checked_mirror
from edgekube.lib.formats.protobuf import Message, write_number
from tests.support.e2e.plugin_programs import field, serve, serve_dra


def claims(uid):
    return [
        ClaimedDevices(
            metadata=meta_v1.ObjectMeta(name=uid, uid=uid), devices=(("a/first", "a.io/pool/npu"),)
        )
    ]


@pytest.fixture
def driver():
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        errors = []
        for name in ("plugins", "plugins_registry"):
            (root / name).mkdir()
        servers = serve_dra("a.io", root=root, cdi=root, refusal=lambda: "".join(errors))
        yield root, errors
        for server in servers:
            server.stop(0).wait()


async def test_dra_device_is_prepared_once_per_boot_and_unprepared_before_reuse(driver):
    root, errors = driver

    async def agent():
        manager = DraManager(root / "state", lambda: None)
        await register(root / "plugins_registry/a.io.sock", add_driver=None, add_devices=None, dra=manager)
        return manager

    def prepared():
        return [file.stem for file in root.glob("*.json")]

    await (await agent()).prepare("one", claims("x"), boot_id="1")
    without_driver = DraManager(root / "state", lambda: None)
    await without_driver.prepare("two", claims("x"), boot_id="1")
    assert [device.source for device in without_driver.devices([("x", "a"), ("x", "b")])] == ["a.io/npu=cx"]
    with pytest.raises(DeviceError, match="not registered"):
        await without_driver.prepare("two", claims("x"), boot_id="2")

    dra = await agent()
    errors.append("busy")
    await dra.unprepare("one")
    with pytest.raises(DeviceError, match="busy"):
        await dra.unprepare("two")
    dra = await agent()
    with pytest.raises(DeviceError, match="NodeUnprepareResources"):
        await dra.prepare("three", claims("y"), boot_id="2")
    assert (prepared(), dra.pods()) == (["x"], {"two"})
    errors.clear()
    await dra.prepare("three", claims("y"), boot_id="2")
    assert (prepared(), dra.pods()) == (["y"], {"three"})


@pytest.mark.looptime
async def test_dra_driver_that_stays_unregistered_is_reported_in_annotation(tmp_path):
    write_checked_mirror(tmp_path / "state", b'{"a.io": {}}')
    dra = DraManager(tmp_path / "state", lambda: None)
    for missing_drivers in ("", "", "a.io"):
        dra.keep_only(())
        assert dra.annotations() == {GONE_DRIVERS_ANNOTATION: missing_drivers}
        await asyncio.sleep(20)


async def test_dra_device_health_becomes_unknown_when_driver_stops_reporting():
    device = field(1, field(1, "pool") + field(2, "npu")) + write_number(2, 2) + field(5, "hot")
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        service = "v1alpha1.DRAResourceHealth"
        health_updates = asyncio.Queue()
        info = b"".join(
            map(field, (1, 2, 3, 4, 4), ("DRAPlugin", "a.io", f"{root}/d", "v1.DRAPlugin", service))
        )
        calls = {"GetInfo": (Message, lambda _: info), "NotifyRegistrationStatus": (Message, lambda _: None)}
        servers = (
            serve(root / "r", "pluginregistration.Registration", calls),
            serve(root / "d", service, {"NodeWatchResources": (Message, lambda _: iter([field(1, device)]))}),
        )
        dra = DraManager(root / "state", lambda: health_updates.put_nowait(dra.health_of("a.io/pool/npu")))
        async with asyncio.TaskGroup() as group:
            task = group.create_task(register(root / "r", add_driver=None, add_devices=None, dra=dra))
            reports = [await health_updates.get() for _ in range(3)]
            task.cancel()
        for server in servers:
            server.stop(0).wait()
    assert [(each.health, each.message) for each in reports] == [
        ("Unknown", ""),
        ("Unhealthy", "hot"),
        ("Unknown", ""),
    ]
    dra.report_health(root / "r", {"a.io/pool/npu": (reports[1], asyncio.get_running_loop().time() - 1)})
    assert dra.health_of("a.io/pool/npu").health == "Unknown"
