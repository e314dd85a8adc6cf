"""GETs in quick succession go a short way, and get the answers of the long one."""

import re

import pytest

from edgekube.apiserver.authz import AccessRequest
from edgekube.apiserver.flowcontrol.dispatcher import FlowDispatcher
from edgekube.apiserver.repeated_get import RepeatedGet
from edgekube.apiserver.replication import ReplicatedHandler
from edgekube.apiserver.request import Request

from .conftest import JOE
from .test_connections import MAPS, listening, request
from .test_request_costs import recorded

ACCOUNTS = "/api/v1/namespaces/default/serviceaccounts"
RBAC = "/apis/rbac.authorization.k8s.io/v1/namespaces/default"
SECONDS = "edgekube.apiserver.http1.connection.REPEAT_SECONDS"


@pytest.fixture
async def ask(api, config_map, monkeypatch):
    """GET over one connection: status code, the answer without its date, and whether it went the short way."""
    monkeypatch.setattr(SECONDS, 60)
    for name in "abc":
        await api.post(MAPS, config_map(name))
    async with listening(api.server) as connect:
        client = await connect()

        async def get(path, token="admin-token", more=""):
            with recorded() as calls:
                client.writer.write(request("GET", path, more=more).replace(b"admin-token", token.encode()))
                head = await client.reader.readuntil(b"\r\n\r\n")
                body = await client.reader.readexactly(int(re.search(rb"Length: (\d+)", head)[1]))
            return (
                int(head.split()[1]),
                re.sub(rb"Date: .*", b"", head) + body,
                "Connection._begin" not in calls,
            )

        yield get


async def until_short(ask, *asked):
    """The server's own controllers may still be writing."""
    for _ in range(200):
        if (await ask(*asked))[2]:
            return
    pytest.fail("no GET went the short way")


@pytest.fixture
async def token(api):
    """Of an account that may get the ConfigMaps a and b."""
    named = {"metadata": {"name": "r"}}
    rule = {"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get"], "resourceNames": ["a", "b"]}
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"}
    await api.post(ACCOUNTS, named)
    await api.post(f"{RBAC}/roles", {**named, "rules": [rule]})
    await api.post(
        f"{RBAC}/rolebindings",
        {**named, "roleRef": role, "subjects": [{"kind": "ServiceAccount", "name": "r"}]},
    )
    await api.get(f"{RBAC}/rolebindings")
    return (await api.post(f"{ACCOUNTS}/r/token", {"spec": {}}))["status"]["token"]


async def test_the_answer_is_the_same_and_counted(api, ask):
    await until_short(ask, f"{MAPS}/a")
    _, first, _ = await ask(f"{MAPS}/b/")
    await until_short(ask, f"{MAPS}/a")
    codes = api.server.metrics.series_of(AccessRequest(verb="get", plural="configmaps", name="b"), 200).codes
    before = codes[200]
    answers = [await ask(f"{MAPS}/b") for _ in range(20)]
    assert (200, first, True) in answers
    assert codes[200] == before + 20


@pytest.mark.parametrize(
    ("name", "code"), [("b", 200), ("c", 403), ("a/status", 403), ("", 403), ("%62", 200), ("d", 403)]
)
async def test_each_name_is_authorized(ask, token, name, code):
    await until_short(ask, f"{MAPS}/a", token)
    assert (await ask(f"{MAPS}/{name}", token))[0] == code


async def test_other_credentials_are_another_user(ask):
    await until_short(ask, f"{MAPS}/a")
    assert (await ask(f"{MAPS}/a", "admin-tokem"))[0] == 401


async def test_a_deleted_account_is_refused_at_once(api, ask, token):
    await until_short(ask, f"{MAPS}/a", token)
    await api.delete(f"{ACCOUNTS}/r")
    assert (await ask(f"{MAPS}/a", token))[0] == 401


async def test_who_keeps_asking_is_authenticated_again(ask, monkeypatch):
    monkeypatch.setattr(SECONDS, 0.05)
    await until_short(ask, f"{MAPS}/a")
    for _ in range(20_000):
        if not (await ask(f"{MAPS}/a"))[2]:
            return
    pytest.fail("it is believed for ever")


@pytest.mark.parametrize(
    ("path", "more"),
    [
        (f"{MAPS}/a", "Accept: application/yaml\r\n"),
        (f"{MAPS}/a", "Accept: application/json;as=Table;v=v1;g=meta.k8s.io\r\n"),
        (f"{MAPS}/a", "Impersonate-User: eve\r\nImpersonate-Group: system:masters\r\n"),
        (f"{MAPS}/a/", ""),
        (MAPS, ""),
        ("/api/v1/namespaces/default/status", ""),
        ("/api/v1/componentstatuses/etcd-0", ""),
    ],
)
async def test_what_is_more_than_a_cached_object_goes_the_long_way(ask, path, more):
    await until_short(ask, f"{MAPS}/a")
    for _ in range(3):
        code, _, is_short = await ask(path, "admin-token", more)
        assert (code, is_short) == (200, False)


async def test_answers_keep_the_order_of_requests_of_one_turn(api, ask):
    await until_short(ask, f"{MAPS}/a")
    (connection,) = api.server.http.protocols.connections
    for name in "bcd":
        connection.data_received(request("GET", f"{MAPS}/{name}"))
    for name in "bcda":
        assert f'"name":"{name}"'.encode() in (await ask(f"{MAPS}/a"))[1]


@pytest.mark.parametrize("because", ["audit log", "other servers"])
async def test_some_servers_have_no_short_way(make_server, because):
    asked = Request(method="GET", path=f"{MAPS}/a", user=JOE)
    assert RepeatedGet.of(make_server().handler, asked)
    server = make_server(auditor=object() if because == "audit log" else None)
    if because == "other servers":
        server.handler.serve = ReplicatedHandler(
            server.handler, server.caches, store=None, catch_up=None
        ).serve
    assert RepeatedGet.of(server.handler, asked) is None


async def test_a_repetition_needs_a_seat(api):
    dispatcher = FlowDispatcher(api.server.caches, seats=13)
    seat = dispatcher.classify(JOE, AccessRequest(verb="get", plural="configmaps", name="a"))
    assert sum(dispatcher.try_for_one_turn(seat) for _ in range(50)) == seat.level.queuing.seats
    await dispatcher.acquire(seat)


async def test_who_repeats_nothing_is_seldom_prepared_for(ask, monkeypatch):
    prepared, of = [], RepeatedGet.of
    monkeypatch.setattr(RepeatedGet, "of", lambda *given: prepared.append(given) or of(*given))
    for number in range(80):
        await ask(f"{MAPS}/a?timeout={number}s")
    assert len(prepared) < 20
    await until_short(ask, f"{MAPS}/a")
