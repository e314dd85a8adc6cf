"""Tests that every route of a real server is authenticated, audited, impersonated and authorized.

The servers run in the test process, without their MQTT brokers.
"""

import asyncio
import json
from dataclasses import replace

import pytest

from edgekube.api.edge.board_annotations import JOIN_USER
from edgekube.api.kinds.core_v1 import NODES, SERVICES
from edgekube.api.resource import Key
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.peers import call_peer
from edgekube.lib import pki
from edgekube.protocol.wire import CERTIFICATE_REQUEST
from edgekube.protocol.wire import Request as NodeRequest
from edgekube.server.ha.joining import ServerJoinRequest
from edgekube.server.ha.state import peer_tls
from edgekube.server.joining.discovery import handle_coap_request
from tests.support.waiting import until

PREFIX = "/edgekube/v1"
PUBLIC = {
    f"GET {PREFIX}/ca",
    f"GET {PREFIX}/predecessors",
    f"POST {PREFIX}/join",
    f"POST {PREFIX}/servers/join",
}
"""The routes that need no credentials."""
FOR_ALL_USERS = {f"POST {PREFIX}/dashboard-link", f"GET {PREFIX}/cluster-name"}
"""The routes that any authenticated user may call. All remaining routes are for administrators."""
CANCELABLE = {
    f"POST {PREFIX}/join",
    f"POST {PREFIX}/servers/join",
    f"PUT {PREFIX}/backups/configuration",
    f"POST {PREFIX}/backups/server",
    f"POST {PREFIX}/backups/verify",
    f"POST {PREFIX}/backups/delete",
}
"""The writes that stop when their client disconnects: those of anonymous clients, and long transfers."""
KUBERNETES = (
    "GET /metrics",
    "GET /api/v1/secrets",
    "GET /api/v1/namespaces/default/pods/a/log",
    "POST /api/v1/namespaces/default/pods/a/exec",
    "GET /api/v1/namespaces/default/services/a/proxy/",
    "GET /api/v1/nodes/a/proxy/pods",
)
"""One request for each kind of handler in the Kubernetes API."""
JOE = {"Authorization": "Bearer joe-token"}


async def walk_routes(server):
    """Call every route as five kinds of clients, and return the names of the routes."""

    async def succeed(_request):
        return Response()

    async def outcome(name, headers):
        _, event = await server.call(name, headers)
        users = (event.get(field, {}).get("username") for field in ("user", "impersonatedUser"))
        return *users, event["responseStatus"]["code"]

    # The real handlers would rotate keys and remove servers.
    table = server.plane.api.routes
    routes = list(table)
    table.add(*(replace(route, handler=succeed) for route in routes))
    names = [f"{route.method} {route.path}" for route in routes]
    for name, route in zip(names, routes, strict=True):
        if route.method != "GET":
            assert route.is_cancelable == (name in CANCELABLE), name
    for name in (*names, *KUBERNETES):
        for_anonymous = 200 if name in PUBLIC else 403
        for_users = 200 if name in PUBLIC | FOR_ALL_USERS else 403
        as_joe = server.admin | {"Impersonate-User": "joe"}
        assert await outcome(name, {"Authorization": "Bearer wrong"}) == (None, None, 401), name
        assert await outcome(name, {}) == ("system:anonymous", None, for_anonymous), name
        assert await outcome(name, JOE) == ("joe", None, for_users), name
        assert await outcome(name, JOE | {"Impersonate-User": "ann"}) == ("joe", None, 403), name
        assert await outcome(name, as_joe) == ("kubernetes-admin", "joe", for_users), name
        _, event = await server.call(name, server.admin)
        assert event["annotations"]["authorization.k8s.io/decision"] == "allow", name
        assert event["responseStatus"]["code"] in ({200, 404, 503} if name in KUBERNETES else {200}), name
    table.add(*routes)
    return set(names)


@pytest.mark.attack("user", "uses a route that bypasses authorization or the audit log")
async def test_every_route_of_a_single_server_passes_the_filter_chain(start):
    server = await start()
    assert await walk_routes(server) > {f"GET {PREFIX}/backups/server", f"POST {PREFIX}/dashboard-link"}


@pytest.mark.attack("user", "uses a route that bypasses authorization or the audit log")
async def test_every_route_of_servers_with_etcd_passes_the_filter_chain(etcd, start, tmp_path):
    await etcd.ready()
    first = await start(store=etcd.url)
    assert await walk_routes(first) > PUBLIC

    content, _ = await first.call(f"POST {PREFIX}/servers/tokens", first.admin, {"seconds": 600})
    token = json.loads(content)
    (tmp_path / "token").write_text(token)
    options = first.plane.options
    url = f"https://{options.advertise}:{options.port}"
    second = await start(store=etcd.url, server=url, token_file=tmp_path / "token")
    joined = first.find(requestURI=f"{PREFIX}/servers/join")[-1]
    assert joined["annotations"]["edgekube.io/server"] == "server2"
    assert f"{joined['annotations']['edgekube.io/join-token-id']}." in token
    text = json.dumps(first.events)
    assert token.rpartition(".")[2] not in text and first.plane.secret.admin_token not in text

    # The second server forwards the writes of Services to the leader.
    service = {"metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}]}}
    headers = second.admin | {"Impersonate-User": "ann", "Impersonate-Group": "system:masters"}
    _, event = await second.call(f"POST {SERVICES.path('default')}", headers, service)
    assert (event["responseStatus"]["code"], event["objectRef"]["name"]) == (201, "web")
    assert (event["user"]["username"], event["impersonatedUser"]["username"]) == ("kubernetes-admin", "ann")
    assert first.find(auditID=event["auditID"]) == []

    # A server can also request the cluster's keys with its peer certificate.
    address = second.plane.options.advertise
    rejoin = ServerJoinRequest(name="server2", address=address, settings={}, is_external=True)
    endpoint = (options.advertise, options.peer_port)
    context = peer_tls(second.plane.paths).context()
    with pytest.raises(StoreUnavailable, match="is running"):
        await call_peer(endpoint, context, method="join", argument=rejoin, returns=object, seconds=30)
    event = first.find(requestURI="/edgekube/peer/join")[-1]
    assert (event["annotations"]["edgekube.io/server"], event["responseStatus"]["code"]) == ("server2", 503)


async def test_snapshots_the_web_page_and_nodes_leave_events_without_credentials(start):
    server = await start()
    plane = server.plane
    key, _ = await server.call(f"GET {PREFIX}/backups/key", server.admin)
    _, event = await server.call(f"GET {PREFIX}/backups/server", server.admin)
    assert event["responseStatus"]["code"] == 200 and "responseObject" not in event

    link, _ = await server.call(f"POST {PREFIX}/dashboard-link", server.admin, {})
    code = json.loads(link)["code"]
    page = f"https://{plane.options.advertise}:{plane.options.dashboard_port}"
    for sent in ("wrong", code):
        async with server.http.post(f"{page}/session", headers={"X-Edgekube-Code": sent}) as reply:
            session = await reply.json()
    signed_in = server.find(requestURI="/session")
    assert [(each["user"].get("username"), each["stage"]) for each in signed_in] == [
        (None, "ResponseStarted"),
        ("kubernetes-admin", "RequestReceived"),
        ("kubernetes-admin", "ResponseComplete"),
    ]
    cookie = reply.headers["Set-Cookie"].partition(";")[0]
    headers = {"Cookie": cookie, "X-Edgekube-Key": session["key"], "User-Agent": "phone"}
    for path, status in (("/api/v1/pods", 200), ("/api/v1/secrets", 403)):
        async with server.http.get(page + path, headers=headers) as reply:
            assert reply.status == status
    forwarded, refused = server.find(userAgent="phone", stage="ResponseComplete")
    assert forwarded["user"]["username"] == "system:edgekube-dashboard"
    assert forwarded["impersonatedUser"]["username"] == refused["user"]["username"] == "kubernetes-admin"

    subject = pki.Subject(name="system:node:pi", organizations=("system:nodes",))
    csr = pki.request(pki.new_key(), subject)
    body = json.dumps({"csr": csr.decode(), "token": plane.secret.node_token.bearer}).encode()
    plane.joining.admitted = lambda _node: asyncio.sleep(0)
    status, answer = await handle_coap_request(plane.api.handler.answer, body, "192.168.1.7")
    assert (status, json.loads(answer)["message"]) == (201, "approved") and b"CERTIFICATE" not in answer
    (joined,) = server.find(sourceIPs=["192.168.1.7"], stage="ResponseComplete")
    assert joined["annotations"]["edgekube.io/node"] == "pi"
    assert joined["annotations"]["edgekube.io/join-token-id"] == plane.secret.node_token.id

    await until(lambda: plane.informers.of(NODES).get(Key("", "pi")))
    for request in (csr, pki.request(pki.new_key(), subject)):
        await plane.leader.hub.requests.handle("pi", NodeRequest(1, CERTIFICATE_REQUEST, request))
    renewals = server.find(requestURI="/edgekube/mqtt/certificate", stage="ResponseComplete")
    assert [each["responseStatus"]["code"] == 200 for each in renewals] == [True, False]
    assert renewals[0]["user"]["username"] == "system:node:pi"

    text = json.dumps(server.events)
    credentials = (key.decode().strip(), code, session["key"], plane.secret.node_token.bearer, "PRIVATE KEY")
    assert [each for each in credentials if each in text] == []


async def test_refused_join_requests_cause_no_events_of_an_authenticated_user(start):
    """Such events are exempt from the limits that keep anonymous clients from flooding the log."""
    server = await start()
    server.plane.joining.needs_token = False

    def request_for(name):
        subject = pki.Subject(name=f"system:node:{name}", organizations=("system:nodes",))
        return pki.request(pki.new_key(), subject).decode()

    def written():
        return [
            event["responseStatus"]["code"]
            for event in server.find(stage="ResponseComplete")
            if event["user"].get("username") == JOIN_USER
        ]

    # The cryptography library accepts these, but the validation of a CertificateSigningRequest does not.
    csr = request_for("pi")
    for malformed in (f"text\n{csr}", csr.replace("CERTIFICATE REQUEST", "NEW CERTIFICATE REQUEST")):
        answer, _ = await server.call(f"POST {PREFIX}/join", {}, {"csr": malformed})
        assert written() == []
        assert "PEM block type must be CERTIFICATE REQUEST" in json.loads(answer)["message"]

    # These requests are stored, so they count against the limit on requests that wait for approval.
    for accepted in (csr, request_for("a..-b")):
        await server.call(f"POST {PREFIX}/join", {}, {"csr": accepted})
    assert written() == [201, 201]
