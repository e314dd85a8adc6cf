"""Tests that a server's real Mosquitto does not miss a reload when the list of servers changes."""

import asyncio
import os
from contextlib import suppress

from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.aio import race
from edgekube.server.app.config import broker_options
from edgekube.server.broker.mosquitto import Broker
from edgekube.server.security import credentials
from tests.support.ports import free_port


async def hold_in_reload(broker, held=None):
    """Request a reload, and block Mosquitto while it reads its access list from a pipe.

    Args:
        broker: The running broker.
        held: The pipe of an earlier blocked reload, which is closed after the new request.

    Returns:
        The write end of the new pipe. Closing it lets the reload finish.
    """
    acl = broker.options.directory / "acl"
    acl.unlink()
    os.mkfifo(acl)
    acl.chmod(0o644)
    broker.reload()
    if held is not None:
        os.close(held)
    async with asyncio.timeout(20):
        while True:
            with suppress(OSError):
                return os.open(acl, os.O_WRONLY | os.O_NONBLOCK)
            await asyncio.sleep(0.02)


async def test_mqtt_broker_reload_requested_during_another_reload_is_not_lost(tmp_path):
    options = ServerOptions(
        data_dir=tmp_path, advertise="127.0.0.1", bind=("127.0.0.1",), broker_port=free_port()
    )
    paths = ServerPaths(tmp_path)
    broker = Broker(broker_options(options, paths))
    broker.set_boards({}, credentials.prepare(options, paths).authorities.broker)

    async def change_twice():
        await broker.up.wait()
        await asyncio.sleep(1)  # Mosquitto starts listening before it installs its signal handlers.
        os.close(await hold_in_reload(broker, await hold_in_reload(broker)))

    await race(broker.run(), change_twice())
