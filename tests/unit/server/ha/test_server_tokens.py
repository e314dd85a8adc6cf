"""Tests the tokens with which servers join, through the routes of several servers that share one store."""

import asyncio
import json
import time
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from edgekube.api.errors import BadRequest, Forbidden, TooManyRequests
from edgekube.api.kinds.core_v1 import EVENTS, SECRETS
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.user import ANONYMOUS
from edgekube.config.joining.client import JoinRefused
from edgekube.config.joining.join_tokens import JoinToken, build_token_secret
from edgekube.config.options import ServerOptions
from edgekube.lib import pki
from edgekube.server.ha import joining
from edgekube.server.ha.routes import server_routes
from edgekube.server.ha.server_tokens import ServerTokens
from edgekube.server.ha.state import MembershipError
from edgekube.server.security.revocations import spent_tokens
from tests.support.served_api import tasks_of
from tests.support.waiting import until

pytestmark = pytest.mark.attack("LAN host", "joins as a server with a leaked token")

ATTEMPT = "a" * 32


class FakeRoster:
    def check(self, request):
        if request.settings:
            raise BadRequest("the cluster has other settings")

    async def admit(self, request):
        self.check(request)
        return "all keys"

    async def remove(self, name):
        pass


class Server:
    def __init__(self, client, authority):
        self.peer = "10.0.0.66"
        self.tokens = ServerTokens(client, authority)
        election = SimpleNamespace(identity=None, alive=())
        routes = server_routes(FakeRoster(), self.tokens, election=election, peers=None)
        self._handlers = {route.path.rpartition("/")[2]: route.handler for route in routes}

    async def post(self, path, **body):
        return await self.send(path, body)

    async def send(self, path, body):
        data = json.dumps(body).encode()
        request = Request(method="POST", path=path, user=ANONYMOUS, body=data, peer=self.peer)
        return json.loads((await self._handlers[path](request)).body)

    async def new_token(self, **terms):
        return JoinToken.parse(await self.post("tokens", **{"seconds": 600, **terms}))

    async def join(self, token, **changes):
        body = {"name": "two", "address": "10.0.0.2", "settings": {}, "isExternal": False, "attempt": ATTEMPT}
        return await self.post("join", token=str(token), **body | changes)


@pytest.fixture
def authority():
    return pki.new_authority("ca", datetime.now(UTC))


@pytest.fixture
def server(api_client, authority):
    return Server(api_client, authority)


@pytest.mark.parametrize("uses", [1, 2])
async def test_simultaneous_joins_at_three_servers_do_not_exceed_the_uses_of_a_token(
    api_client, authority, uses
):
    servers = [Server(api_client, authority) for _ in range(3)]
    token = await servers[0].new_token(**({} if uses == 1 else {"uses": uses}))
    joins = (each.join(token, name=f"new-{number}") for number, each in enumerate(servers))
    answers = await asyncio.gather(*joins, return_exceptions=True)
    assert answers.count("all keys") == uses
    assert sum("was already used" in str(each) for each in answers) == 3 - uses


async def test_only_the_server_that_used_a_token_can_repeat_its_request(server):
    token = await server.new_token()
    with pytest.raises(BadRequest, match="other settings"):
        await server.join(token, name="mistaken", settings={"port": 1})
    assert [await server.join(token) for _ in range(2)] == ["all keys"] * 2
    for change in ({"attempt": "b" * 32}, {"attempt": ""}, {"name": "three"}, {"address": "10.0.0.3"}):
        with pytest.raises(Forbidden, match="was already used"):
            await server.join(token, **change)


@pytest.mark.parametrize("removed", ["two", "10.0.0.2"])
async def test_removed_server_cannot_repeat_its_request(server, removed):
    token, other = [await server.new_token() for _ in range(2)]
    assert await server.join(token) == "all keys"
    assert await server.join(other, name="three", address="10.0.0.3") == "all keys"
    await server.send("leave", removed)
    with pytest.raises(Forbidden, match="deleted"):
        await server.join(token)
    assert await server.join(other, name="three", address="10.0.0.3") == "all keys"


async def test_requests_to_join_are_rate_limited_for_each_address(server):
    token = await server.new_token()
    answers = await asyncio.gather(*(server.join("wrong") for _ in range(200)), return_exceptions=True)
    assert set(map(type, answers)) == {Forbidden, TooManyRequests}
    server.peer = "10.0.0.2"
    assert await server.join(token) == "all keys"


async def test_request_without_a_retry_secret_cannot_be_repeated(server):
    token = await server.new_token()
    assert await server.join(token, attempt="") == "all keys"
    with pytest.raises(Forbidden, match="was already used"):
        await server.join(token, attempt="")


async def test_deleted_server_token_is_refused_while_a_finalizer_keeps_its_secret(server, api_client):
    token = await server.new_token()
    await api_client.patch(SECRETS, token.key, {"metadata": {"finalizers": ["example.com/stay"]}})
    assert await server.join(token) == "all keys"
    await api_client.delete(SECRETS, token.key)
    with pytest.raises(Forbidden, match="deleted"):
        await server.join(token)


@pytest.mark.parametrize(("minutes", "reason"), [(16, "expired on"), (-60, "clock")])
async def test_server_token_is_valid_for_15_minutes_after_its_creation(server, monkeypatch, minutes, reason):
    token = await server.post("tokens")
    assert await server.join(token) == "all keys"
    later = time.time() + minutes * 60
    monkeypatch.setattr(time, "time", lambda: later)
    with pytest.raises(Forbidden, match=reason):
        await server.join(token)


@pytest.mark.parametrize("field", ["expiration", "uses", "used-by"])
async def test_access_to_secrets_is_not_enough_to_obtain_or_extend_a_server_token(server, api_client, field):
    token = await server.new_token()
    assert await server.join(token) == "all keys"
    assert "token-secret" not in (await api_client.get(SECRETS, token.key)).data
    await api_client.patch(SECRETS, token.key, {"data": {field: None}})
    node_token = JoinToken.new(token.authority)
    await api_client.create(SECRETS, build_token_secret(node_token, description=""))
    for refused in (token, node_token, "nonsense"):
        with pytest.raises(Forbidden, match="not valid for a server"):
            await server.join(refused)


async def test_use_and_refused_reuse_of_a_server_token_are_recorded_as_events(server, api_client):
    token = await server.new_token()
    await server.join(token)
    with pytest.raises(Forbidden, match="was already used"):
        await server.join(token, name="thief")

    async def both_events():
        found = {each.reason: each for each in (await api_client.list(EVENTS)).items}
        return len(found) == 2 and found

    async with tasks_of(server.tokens.run()):
        events = await until(both_events)
    assert {each.involved_object.name for each in events.values()} == {token.key.name}
    assert "two (10.0.0.2)" in events["ServerTokenUsed"].message
    assert "10.0.0.66" in events["ServerTokenUsed"].message
    assert "thief" in events["ServerTokenRefused"].message


async def test_restored_snapshot_does_not_revive_a_used_server_token(server, api_client, tmp_path):
    token = await server.new_token()
    spent = spent_tokens(tmp_path)
    (unused,) = await spent.delete_restored(api_client)
    await server.join(token)
    spent.update([await api_client.get(SECRETS, token.key)])
    await api_client.patch(SECRETS, token.key, {"data": {"used-by": None, **unused.data}})
    assert await spent_tokens(tmp_path).delete_restored(api_client) == []


async def test_joining_server_sends_the_same_retry_secret_after_a_restart(tmp_path, monkeypatch):
    attempts = []

    def refuse(*_arguments, body, **_options):
        attempts.append(json.loads(body)["attempt"])
        raise JoinRefused("interrupted")

    monkeypatch.setattr(joining, "fetch_authority", lambda *_arguments: b"")
    monkeypatch.setattr(joining, "post", refuse)
    (tmp_path / "token").write_text(str(JoinToken.new("0" * 64)))
    for folder in ("one", "one", "two"):
        options = ServerOptions(data_dir=tmp_path / folder, server="https://x", token_file=tmp_path / "token")
        with pytest.raises(MembershipError, match="interrupted"):
            await joining.join(options, None)
    assert attempts[0] == attempts[1] != attempts[2]


async def test_repeated_request_does_not_take_the_use_of_another_server(server):
    token = await server.new_token(uses=2)
    assert [await server.join(token, name=name) for name in ("two", "two", "three")] == ["all keys"] * 3
