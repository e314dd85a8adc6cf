"""Tests the controller that writes ServiceAccount tokens into Secrets."""

import asyncio
import base64

import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokenConfig
from edgekube.apiserver.base.user import User
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from edgekube.lib import pki
from edgekube.server.controllers import service_account_tokens
from edgekube.server.controllers.context import ControllerContext, ControllerOptions

ROBOT = Key("default", "robot")
KEY = Key("default", "robot-token")


@pytest.fixture
async def server(schemas):
    config = ApiServerConfig(
        account_tokens=ServiceAccountTokenConfig(key=pki.new_key(), issuer="here", audiences=("api",))
    )
    server = ApiServer(MemoryStore(), schemas, config)
    task = asyncio.create_task(server.run())
    await server.ready.wait()
    yield server
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@pytest.fixture
async def running(server):
    client = Client(server.local(User("admin", ("system:masters",))))
    await client.create(core.NAMESPACES, core_v1.Namespace(metadata=meta_v1.ObjectMeta(name="default")))
    options = ControllerOptions(root_ca="PEM")
    informers = Informers(client)
    sink = EventBroadcaster(client, options.clock)
    parts = (service_account_tokens.build(ControllerContext(client, informers, options, sink)), informers)
    tasks = [asyncio.create_task(part.run()) for part in parts]
    yield client
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def account():
    return core_v1.ServiceAccount(metadata=meta_v1.ObjectMeta(name=ROBOT.name, namespace=ROBOT.namespace))


def secret():
    notes = {service_account_tokens.NAME: ROBOT.name}
    meta = meta_v1.ObjectMeta(name=KEY.name, namespace=KEY.namespace, annotations=notes)
    return core_v1.Secret(metadata=meta, type=service_account_tokens.TYPE)


async def wait_for_token(client):
    async with asyncio.timeout(20):
        while not (found := await client.get(core.SECRETS, KEY)).data.get("token"):
            await asyncio.sleep(0.01)
    return found


async def test_service_account_secret_gets_a_token_that_is_valid_until_the_secret_is_deleted(running, server):
    created = await running.create(core.SERVICE_ACCOUNTS, account())
    await running.create(core.SECRETS, secret())
    found = await wait_for_token(running)
    assert found.metadata.annotations[service_account_tokens.UID] == created.metadata.uid
    read = {name: base64.b64decode(value).decode() for name, value in found.data.items()}
    assert (read["namespace"], read["ca.crt"]) == ("default", "PEM")
    tokens = server.services.tokens
    user = await tokens.user_of(read["token"], tokens.config.audiences)
    assert user.name == "system:serviceaccount:default:robot"
    await running.delete(core.SECRETS, KEY)
    assert await tokens.user_of(read["token"], tokens.config.audiences) is None, (
        "the token must be invalid after its Secret is deleted"
    )


async def test_token_secret_is_deleted_with_its_service_account(running):
    await running.create(core.SERVICE_ACCOUNTS, account())
    await running.create(core.SECRETS, secret())
    await wait_for_token(running)
    await running.delete(core.SERVICE_ACCOUNTS, ROBOT)
    async with asyncio.timeout(20):
        while (await running.list(core.SECRETS)).items:
            await asyncio.sleep(0.01)
