"""Claims are prepared and unprepared by a driver on grpcio, over failures, restarts and boots."""

import asyncio
import tempfile
from pathlib import Path

import pytest

from e2e.plugin_programs import serve_dra
from edgekube.api.devices import GONE_DRIVERS_ANNOTATION
from edgekube.api.types import meta_v1
from edgekube.control.resource_claims import ClaimedDevices
from edgekube.node.devices import DeviceError
from edgekube.node.plugins.dra_manager import DraManager
from edgekube.node.plugins.registration import register


def claims(uid):
    return [
        ClaimedDevices(
            metadata=meta_v1.ObjectMeta(name=uid, uid=uid), devices=(("a/first", "a.io/pool/npu"),)
        )
    ]


@pytest.fixture
def driver():
    with tempfile.TemporaryDirectory() as folder:
        root, errors = Path(folder), []
        for name in ("plugins", "plugins_registry"):
            (root / name).mkdir()
        servers = serve_dra("a.io", root=root, cdi=root, refusal=lambda: "".join(errors))
        yield root, errors
        for server in servers:
            server.stop(0).wait()


async def test_a_device_is_prepared_once_a_boot_and_given_back_before_another_claim_gets_it(driver):
    root, errors = driver

    async def agent():
        made = DraManager(root / "state", lambda: None)
        await register(root / "plugins_registry/a.io.sock", add_driver=None, add_devices=None, dra=made)
        return made

    def prepared():
        return [file.stem for file in root.glob("*.json")]

    await (await agent()).prepare("one", claims("x"), boot_id="1")
    alone = DraManager(root / "state", lambda: None)
    await alone.prepare("two", claims("x"), boot_id="1")
    assert [device.source for device in alone.devices([("x", "a"), ("x", "b")])] == ["a.io/npu=cx"]
    with pytest.raises(DeviceError, match="not registered"):
        await alone.prepare("two", claims("x"), boot_id="2")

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
async def test_a_driver_that_stays_away_is_reported(tmp_path):
    (tmp_path / "state").write_text('{"a.io": {}}')
    dra = DraManager(tmp_path / "state", lambda: None)
    for gone in ("", "", "a.io"):
        dra.keep_only(())
        assert dra.annotations() == {GONE_DRIVERS_ANNOTATION: gone}
        await asyncio.sleep(20)
