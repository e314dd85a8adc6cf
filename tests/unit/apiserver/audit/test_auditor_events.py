"""Tests the audit events of requests that arrive over HTTP or from the server's own components."""

import asyncio
import base64
import json

import aiohttp
import pytest

from edgekube.api.errors import Forbidden, Unauthorized
from edgekube.api.kinds.coordination_v1 import LEASES
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from edgekube.apiserver.audit.auditor import Auditor
from edgekube.apiserver.audit.log_backend import ANONYMOUS_BURST, LogBackend, LogFile
from edgekube.apiserver.audit.policy import DEFAULT_POLICY
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.routes import TOKEN_ID_ANNOTATION, Audience, Route
from edgekube.apiserver.base.user import ANONYMOUS, UNKNOWN_USER
from edgekube.apiserver.node.identity import node_user
from edgekube.client.typed import Client
from tests.support.apiserver.audit import AuditEvents
from tests.support.waiting import until

DEFAULT = "/api/v1/namespaces/default"
MAPS = f"{DEFAULT}/configmaps"
AS_ADMIN = {"Authorization": "Bearer admin-token"}
AS_JOE = {"Authorization": "Bearer joe-token"}
ADMIN = {"username": "admin", "groups": ["system:masters", "system:authenticated"]}


class IdleStream:
    """A stream to a node that sends nothing. It also serves as the gateway that opens it."""

    async def open(self, _node, _request):
        return self

    async def receive(self):
        await asyncio.Event().wait()

    async def close(self, _reason=""):
        pass

    async def send(self, *_frame):
        pass


@pytest.fixture
def events():
    return AuditEvents()


@pytest.fixture
async def api(make_server, start, store, events):
    async with start(make_server(store, auditor=events.auditor(), gateway=IdleStream())) as api:
        yield api


@pytest.fixture
async def http(api):
    listener = await asyncio.get_running_loop().create_server(api.server.http.protocols, "127.0.0.1", 0)
    async with aiohttp.ClientSession(f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}") as session:
        yield session
    listener.close()
    await api.server.http.close()


async def send(http, method, path, **options):
    async with http.request(method, path, **options) as response:
        await response.read()
        return response


@pytest.mark.attack("user", "hides behind an impersonated user in the audit log")
async def test_impersonated_request_is_logged_with_the_real_user(http, events):
    response = await send(http, "GET", "/api", headers=AS_ADMIN | {"Impersonate-User": "ann"})
    received, completed = events
    assert received["user"] == completed["user"] == ADMIN
    assert "impersonatedUser" not in received
    assert completed["impersonatedUser"] == {"username": "ann", "groups": ["system:authenticated"]}
    assert completed["auditID"] == response.headers["Audit-Id"]


@pytest.mark.attack("user", "hides behind an impersonated user in the audit log")
async def test_policy_applies_to_the_real_user(make_server, start, store, events):
    auditor = events.auditor({"level": "None", "users": ["ann"]}, {"level": "Metadata"})
    async with start(make_server(store, auditor=auditor)) as api:
        listener = await asyncio.get_running_loop().create_server(api.server.http.protocols, "127.0.0.1", 0)
        url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        async with aiohttp.ClientSession(url) as http:
            await send(http, "GET", "/api", headers=AS_ADMIN | {"Impersonate-User": "ann"})
        listener.close()
    assert events.stages() == [("RequestReceived", None), ("ResponseComplete", 200)]


@pytest.mark.attack("user", "tries to impersonate an administrator without an audit event")
async def test_refused_impersonation_is_logged(http, events):
    await send(http, "GET", MAPS, headers=AS_JOE | {"Impersonate-User": "admin"})
    assert events.stages() == [("RequestReceived", None), ("ResponseComplete", 403)]
    event = events[-1]
    assert event["user"]["username"] == "joe" and "impersonatedUser" not in event
    assert 'User "joe" cannot impersonate resource "users"' in event["responseStatus"]["message"]
    assert event["responseStatus"]["details"] == {"name": "admin", "kind": "users"}


async def test_relayed_client_is_logged_with_its_real_address_instead_of_a_forged_one(api, http, events):
    api.server.http.relayed_clients.update({("127.0.0.1", port): "203.0.113.1" for port in range(1 << 16)})
    forged = {"X-Forwarded-For": "192.0.2.1", "X-Real-Ip": "192.0.2.2"}
    await send(http, "GET", MAPS, headers=AS_ADMIN | forged)
    assert events[-1]["sourceIPs"] == ["203.0.113.1", "127.0.0.1"]


async def test_event_has_the_source_addresses_and_the_user_agent(http, events):
    forwarded = {"X-Forwarded-For": "192.0.2.1, nonsense, 2001:db8::1", "X-Real-Ip": "192.0.2.2"}
    await send(http, "GET", MAPS, headers=AS_ADMIN | forwarded | {"User-Agent": "kubectl/v1"})
    assert events[-1]["sourceIPs"] == ["192.0.2.1", "2001:db8::1", "192.0.2.2", "127.0.0.1"]
    assert events[-1]["userAgent"] == "kubectl/v1"


@pytest.mark.parametrize(
    ("method", "path", "options", "stages"),
    [
        ("PUT", MAPS, {"headers": {"Authorization": "Bearer wrong"}}, [("ResponseStarted", 401)]),
        ("PUT", MAPS, {"headers": AS_JOE}, [("RequestReceived", None), ("ResponseComplete", 405)]),
        ("GET", f"{MAPS}?timeout=x", {}, [("RequestReceived", None), ("ResponseComplete", 400)]),
        ("POST", MAPS, {"data": b"x" * 70_000}, [("RequestReceived", None), ("ResponseComplete", 413)]),
    ],
)
async def test_request_that_is_rejected_before_authorization_is_logged(
    http, events, method, path, options, stages
):
    await send(http, method, path, **options)
    assert events.stages() == stages
    assert (events[-1]["objectRef"]["resource"], events[-1]["sourceIPs"]) == ("configmaps", ["127.0.0.1"])


async def test_shell_is_logged_with_its_whole_command_while_it_is_open(api, http, events, account, pod):
    await api.post(f"{DEFAULT}/pods", pod("a", nodeName="n1"))
    events.clear()
    path = f"{DEFAULT}/pods/a/exec?command=rm&command=-r&command=data&stdout=true"
    async with http.ws_connect(path, headers=AS_ADMIN, protocols=["v5.channel.k8s.io"]):
        assert events.stages() == [("RequestReceived", None), ("ResponseStarted", 101)]
    await until(lambda: events.stages()[2:] == [("ResponseComplete", 101)])
    assert {event["requestURI"] for event in events} == {path}


@pytest.mark.parametrize("path", [f"{MAPS}?watch=1", f"{DEFAULT}/pods/a/exec?command=sh&stdout=true"])
async def test_request_with_an_invalid_websocket_handshake_is_completed(
    api, http, events, account, pod, path
):
    await api.post(f"{DEFAULT}/pods", pod("a", nodeName="n1"))
    events.clear()
    response = await send(
        http, "GET", path, headers=AS_ADMIN | {"Connection": "Upgrade", "Upgrade": "websocket"}
    )
    assert response.status == 400
    assert [stage for stage, _ in events.stages()] == [
        "RequestReceived",
        "ResponseStarted",
        "ResponseComplete",
    ]


async def test_created_object_is_named_whatever_the_format_of_the_body(http, events):
    headers = AS_ADMIN | {"Content-Type": "application/yaml"}
    await send(http, "POST", MAPS, headers=headers, data=b"metadata:\n  name: settings\n")
    assert events[-1]["objectRef"]["name"] == events[-1]["requestObject"]["metadata"]["name"] == "settings"


@pytest.mark.attack("user", "sends a body that an audit event cannot represent")
@pytest.mark.parametrize(
    ("content_type", "body"),
    [
        ("yaml", rb'metadata: {name: a, uid: "\ud800"}'),
        ("yaml", b"{metadata: {name: a}, x: [.nan, 1e999, !!binary aGk=, 2001-01-01], ? null : 1}"),
        ("json", rb'{"metadata": {"name": "a", "uid": "\ud800"}}'),
        ("json", b'{"metadata": {"name": "a", "uid": "\xff"}, "x": 1%b}' % (b"0" * 40)),
        (
            "vnd.kubernetes.protobuf",
            b"k8s\0\n\x0f\n\x02v1\x12\tConfigMap\x12\x0a\n\x08\n\x01a*\x03\xed\xa0\x80",
        ),
    ],
    ids=range(5),
)
async def test_request_with_unusual_values_is_logged(http, events, content_type, body):
    headers = AS_ADMIN | {"Content-Type": f"application/{content_type}"}
    response = await send(http, "POST", MAPS, headers=headers, data=body)
    assert events.stages() == [("RequestReceived", None), ("ResponseComplete", response.status)]


@pytest.mark.attack("user", "reads credentials from the audit log")
async def test_events_contain_no_credentials_at_the_highest_level(api, http, events, account):
    secret = "hunter2-hunter2"
    encoded = base64.b64encode(secret.encode()).decode()
    await api.post(f"{DEFAULT}/secrets", {"metadata": {"name": "a"}, "stringData": {"key": secret}})
    await api.get(f"{DEFAULT}/secrets")
    refusal = await api.patch(f"{DEFAULT}/secrets/a", {"stringData": secret}, code=422)
    assert secret in refusal["message"], "the test needs an error message that quotes the body"
    issued = await api.post(f"{DEFAULT}/serviceaccounts/default/token", {"spec": {}})
    token = issued["status"]["token"]
    await api.post("/apis/authentication.k8s.io/v1/tokenreviews", {"spec": {"token": token}})
    proxy = f"{DEFAULT}/services/web/proxy/login?user=ann&access_token={secret}"
    await send(http, "POST", proxy, headers=AS_ADMIN, json={"password": secret})
    await api.post(MAPS, {"metadata": {"name": "a"}, "data": {"key": "harmless"}})
    text = json.dumps(events)
    assert "harmless" in text and "user=ann" in text
    assert [each for each in (secret, encoded, token, "admin-token") if each in text] == []


async def test_reports_of_nodes_are_logged_but_their_heartbeats_are_not(api, events):
    await api.post("/api/v1/nodes", {"metadata": {"name": "pi"}})
    await api.post(LEASES.path("kube-node-lease"), {"metadata": {"name": "pi"}})
    events.clear()
    client = Client(api.server.local(node_user("pi")))
    await client.patch(LEASES, Key("kube-node-lease", "pi"), {"spec": {"leaseDurationSeconds": 40}})
    await client.get(NODES, Key("", "pi"))
    assert events == []
    await client.patch(NODES, Key("", "pi"), {"status": {"phase": "Running"}}, subresource="status")
    with pytest.raises(Forbidden):
        await client.delete(NODES, Key("", "other"))
    assert events.stages()[1::2] == [("ResponseComplete", 200), ("ResponseComplete", 403)]
    assert {event["user"]["username"] for event in events} == {"system:node:pi"}


@pytest.mark.attack("LAN host", "overwrites or evades the audit log")
async def test_flood_of_anonymous_requests_cannot_hide_the_use_of_a_join_token(make_server, start, tmp_path):
    async def join(request):
        request.audit_annotations[TOKEN_ID_ANNOTATION] = "abcdef"
        return Response()

    sink = LogBackend(LogFile(path=tmp_path / "log"))
    server = make_server(auditor=Auditor(DEFAULT_POLICY, sink))
    server.routes.add(Route("POST", "/join", handler=join, allow=Audience.EVERYONE))
    async with start(server):
        for path in (*["/flood"] * 2 * ANONYMOUS_BURST, "/join"):
            await server.handler.answer(Request(method="POST", path=path, user=ANONYMOUS))
    assert sink.lost > 0
    assert "abcdef" in (tmp_path / "log").read_text()


@pytest.mark.attack("LAN host", "overwrites or evades the audit log")
async def test_flood_of_unauthenticated_requests_cannot_hide_a_failed_authentication(
    make_server, start, tmp_path
):
    sink = LogBackend(LogFile(path=tmp_path / "log"))
    server = make_server(auditor=Auditor(DEFAULT_POLICY, sink))

    def fail(path, peer):
        request = Request(method="POST", path=path, user=UNKNOWN_USER, peer=peer)
        server.handler.filters.reject(request, Unauthorized("Unauthorized"))

    async with start(server):
        for number in range(2 * ANONYMOUS_BURST):
            await server.handler.answer(
                Request(method="POST", path="/flood", user=ANONYMOUS, peer="10.0.0.7")
            )
            fail("/flood", f"2001:db8::{number:x}")
        fail("/guess", "10.0.0.7")
    assert sink.lost > ANONYMOUS_BURST
    assert "/guess" in (tmp_path / "log").read_text()


@pytest.mark.attack("user", "sends long URLs to push older events out of the audit log")
async def test_long_request_of_an_authenticated_user_causes_short_events(http, events):
    await send(http, "GET", f"{MAPS}/{'%01' * 80_000}", headers=AS_JOE)
    assert events.stages() == [("RequestReceived", None), ("ResponseComplete", 403)]
    assert len(json.dumps(list(events))) < 64_000
    assert events[-1]["requestURI"].endswith("...TRUNCATED")
    assert (events[-1]["user"]["username"], events[-1]["objectRef"]["resource"]) == ("joe", "configmaps")

    path = f"{MAPS}?labelSelector={'a' * 10_000}"
    await send(http, "GET", path, headers=AS_JOE)
    assert events[-1]["requestURI"] == path


@pytest.mark.attack("user", "fills the queue of the audit log to hide the next request")
async def test_long_annotation_is_truncated(make_server, start, store, tmp_path, pod):
    sink = LogBackend(LogFile(path=tmp_path / "log"))
    async with start(make_server(store, auditor=Auditor(DEFAULT_POLICY, sink))) as api:
        await api.post(f"{DEFAULT}/serviceaccounts", {"metadata": {"name": "web"}})
        await api.patch(DEFAULT, {"metadata": {"labels": {"pod-security.kubernetes.io/audit": "baseline"}}})
        for capability in ("SYS_ADMIN", "X" * 1_000_000):
            violating = pod("a", serviceAccountName="web")
            violating["spec"]["containers"][0]["securityContext"] = {"capabilities": {"add": [capability]}}
            await api.post(f"{DEFAULT}/pods?dryRun=All", violating)
    lines = (tmp_path / "log").read_text().splitlines()
    short, long = (line for line in lines if "audit-violations" in line)
    assert "SYS_ADMIN" in short and "TRUNCATED" not in short
    assert len(long) < 16_000
    annotations = json.loads(long)["annotations"]
    assert annotations["pod-security.kubernetes.io/audit-violations"].endswith("XXX...TRUNCATED")
    assert annotations["authorization.k8s.io/decision"] == "allow"


@pytest.mark.attack("pod", "sends large bodies without any permission to overwrite the audit log")
async def test_large_request_body_is_logged_only_for_a_successful_write(http, events):
    large = {"metadata": {"name": "a"}, "data": {"key": "x" * 100_000}}
    for method, path, headers, code in (
        ("POST", MAPS, AS_JOE, 403),
        ("POST", f"{MAPS}?timeout=x", AS_JOE, 400),
        ("POST", "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", AS_JOE, 413),
        ("GET", MAPS, AS_ADMIN, 200),
    ):
        await send(http, method, path, headers=headers, json=large)
        assert events.stages()[-1] == ("ResponseComplete", code)
        assert "requestObject" not in events[-1]

    await send(http, "POST", MAPS, headers=AS_ADMIN, json=large)
    assert events[-1]["requestObject"] == large
    small = {"metadata": {"name": "b"}}
    await send(http, "POST", MAPS, headers=AS_JOE, json=small)
    assert events[-1]["requestObject"] == small


@pytest.mark.attack("user", "fills the queue of the audit log to hide the next request")
async def test_large_error_is_logged_without_its_causes(http, events):
    for count in (2, 1000):
        data = {f"{number}{'!' * 200}": "" for number in range(count)}
        await send(http, "POST", MAPS, headers=AS_ADMIN, json={"metadata": {"name": "a"}, "data": data})
    short, long = (event for event in events if event["stage"] == "ResponseComplete")
    assert len(short["responseStatus"]["details"]["causes"]) == 2
    assert short["responseObject"]["reason"] == "Invalid"
    assert len(json.dumps(long)) < 16_000
    assert (long["responseStatus"]["code"], long["responseStatus"]["reason"]) == (422, "Invalid")
    assert long["responseStatus"]["message"].startswith('ConfigMap "a" is invalid')
