"""Tests of the audit log: policy rules, recorded events and the log file."""

import asyncio

import aiohttp
import msgspec
import pytest

from edgekube.apiserver.audit import log_backend
from edgekube.apiserver.audit.auditor import Auditor
from edgekube.apiserver.audit.log_backend import LogBackend, LogFile
from edgekube.apiserver.audit.policy import InvalidAuditPolicy, policy_of
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.user import ANONYMOUS, User
from edgekube.lib.metrics import exposition
from tests.support.apiserver.prometheus import sample

JOE = User("joe", ("dev", "system:authenticated"))
HEAD = {"apiVersion": "audit.k8s.io/v1", "kind": "Policy"}
MAPS = "/api/v1/namespaces/default/configmaps"


def policy(*rules, **more):
    return policy_of({**HEAD, "rules": list(rules), **more})


SECRETS = AccessRequest(verb="get", plural="secrets", namespace="a", name="x")
LOGS = AccessRequest(verb="get", plural="pods", subresource="log", namespace="a", name="p")
LEASES = AccessRequest(verb="update", group="coordination.k8s.io", plural="leases", namespace="a")


@pytest.mark.parametrize(
    ("rule", "access", "matches"),
    [
        ({}, SECRETS, True),
        ({"users": ["ann"]}, SECRETS, False),
        ({"users": ["joe"]}, SECRETS, True),
        ({"userGroups": ["dev"]}, SECRETS, True),
        ({"userGroups": ["ops"]}, SECRETS, False),
        ({"verbs": ["get"]}, SECRETS, True),
        ({"verbs": ["update"]}, SECRETS, False),
        ({"resources": [{"resources": ["secrets"]}]}, SECRETS, True),
        ({"resources": [{"group": "coordination.k8s.io"}]}, LEASES, True),
        ({"resources": [{"group": "coordination.k8s.io"}]}, SECRETS, False),
        ({"resources": [{"resources": ["secrets"], "resourceNames": ["y"]}]}, SECRETS, False),
        ({"resources": [{"resources": ["pods"]}]}, LOGS, False),
        ({"resources": [{"resources": ["pods/log"]}]}, LOGS, True),
        ({"resources": [{"resources": ["pods/*"]}]}, LOGS, True),
        ({"resources": [{"resources": ["*/log"]}]}, LOGS, True),
        ({"namespaces": ["b"]}, SECRETS, False),
        ({"namespaces": ["a"]}, SECRETS, True),
        ({"nonResourceURLs": ["/healthz*"]}, AccessRequest(verb="get", path="/healthz/ping"), True),
        ({"nonResourceURLs": ["/healthz"]}, SECRETS, False),
        ({"resources": [{}]}, AccessRequest(verb="get", path="/healthz"), False),
    ],
)
def test_audit_rule_matches_by_user_verb_resource_namespace_and_url(rule, access, matches):
    found = policy({**rule, "level": "Metadata"}).of(JOE, access)
    assert found.level == ("Metadata" if matches else "None")


def test_first_matching_audit_rule_decides_the_level():
    rules = ({"level": "None", "verbs": ["get"]}, {"level": "Request"})
    assert policy(*rules).of(JOE, SECRETS).level == "None"
    assert policy(*rules).of(JOE, LEASES).level == "Request"


@pytest.mark.parametrize(
    "tree",
    [
        None,
        {},
        {**HEAD},
        {**HEAD, "rules": []},
        {**HEAD, "rules": [{"level": "All"}]},
        {**HEAD, "rules": [{"level": "Metadata", "omitStages": ["Never"]}]},
        {**HEAD, "rules": [{"level": "Metadata", "nonResourceURLs": ["/a"], "namespaces": ["b"]}]},
    ],
)
def test_invalid_audit_policy_is_rejected(tree):
    with pytest.raises(InvalidAuditPolicy):
        policy_of(tree)


def lines(path):
    return [msgspec.json.decode(line) for line in path.read_bytes().splitlines()]


def test_audit_log_file_is_rotated(tmp_path):
    file = LogFile(path=tmp_path / "deep" / "audit.log", size=10, max_backups=2)
    for number in range(5):
        file.append(f"line {number}\n".encode())
    found = {path.name: path.read_text() for path in (tmp_path / "deep").iterdir()}
    assert found == {"audit.log": "line 4\n", "audit.log.1": "line 3\n", "audit.log.2": "line 2\n"}
    assert file.path.stat().st_mode & 0o777 == 0o600


async def test_audit_events_beyond_the_queue_limit_are_dropped_and_counted(tmp_path, monkeypatch):
    monkeypatch.setattr(log_backend, "MAX_QUEUED_EVENTS", 2)
    sink = LogBackend(LogFile(path=tmp_path / "a"))
    for _ in range(5):
        sink.put(b"{}")
    assert sink.lost == 3
    sink._write()
    assert (tmp_path / "a").read_bytes() == b"{}\n{}\n"


async def test_audit_log_write_error_is_counted_and_not_raised(tmp_path):
    (tmp_path / "file").write_text("")
    sink = LogBackend(LogFile(path=tmp_path / "file" / "below"))
    sink.put(b"{}")
    sink._write()
    assert sink.lost == 1


def record(tmp_path, rules, request, access, response):
    sink = LogBackend(LogFile(path=tmp_path / "log"))
    audit_record = Auditor(rules, sink).begin(request, access)
    if audit_record is not None:
        audit_record.stage("ResponseComplete", response)
    sink._write()
    return lines(tmp_path / "log") if (tmp_path / "log").exists() else []


def test_audit_level_decides_whether_request_and_response_bodies_are_logged(tmp_path):
    body = b'{"metadata":{"name":"x","managedFields":[]},"data":{}}'
    request = Request(method="PUT", path=f"{MAPS}/x", user=JOE, query={"dryRun": "All"}, body=body)
    access = AccessRequest(verb="update", plural="configmaps", namespace="default", name="x")
    response = Response(body=body)
    for level, fields in (
        ("Metadata", set()),
        ("Request", {"requestObject"}),
        ("RequestResponse", {"requestObject", "responseObject"}),
    ):
        folder = tmp_path / level
        folder.mkdir()
        rules = policy({"level": level}, omitManagedFields=True, omitStages=["RequestReceived"])
        (event,) = record(folder, rules, request, access, response)
        assert {name for name in event if name.endswith("Object")} == fields
        assert event["objectRef"] == {
            "resource": "configmaps",
            "namespace": "default",
            "name": "x",
            "apiVersion": "v1",
        }
        assert event["requestURI"] == f"{MAPS}/x?dryRun=All"
        assert all("managedFields" not in event[name]["metadata"] for name in fields)
    assert record(tmp_path, policy({"level": "None"}), request, access, response) == []


async def test_server_audits_allowed_and_forbidden_requests(make_server, start, tmp_path, config_map):
    auditor = Auditor(policy({"level": "Request"}), LogBackend(LogFile(path=tmp_path / "log")))
    server = make_server(auditor=auditor)
    async with start(server) as api:
        await api.post("/api/v1/namespaces", {"metadata": {"name": "default"}})
        response = await api.send("POST", MAPS, config_map("a"), user=JOE)
        async with asyncio.timeout(10):
            while not (tmp_path / "log").exists() or len(lines(tmp_path / "log")) < 4:
                await asyncio.sleep(0.02)
    events = lines(tmp_path / "log")
    assert [event["stage"] for event in events] == ["RequestReceived", "ResponseComplete"] * 2
    assert events[0]["auditID"] == events[1]["auditID"] != events[2]["auditID"]
    assert (response.code, dict(response.headers)["Audit-Id"]) == (403, events[3]["auditID"])
    assert events[1]["annotations"]["authorization.k8s.io/decision"] == "allow"
    refused = events[3]
    assert refused["annotations"]["authorization.k8s.io/decision"] == "forbid"
    assert refused["user"] == {"username": "joe", "groups": ["dev", "system:authenticated"]}
    assert (refused["responseStatus"]["code"], refused["responseStatus"]["reason"]) == (403, "Forbidden")
    assert refused["requestObject"]["metadata"]["name"] == "a"


async def test_service_proxy_request_is_audited_and_counted_in_metrics(make_server, start, tmp_path):
    auditor = Auditor(policy({"level": "Metadata"}), LogBackend(LogFile(path=tmp_path / "log")))
    server = make_server(auditor=auditor)
    async with start(server):
        sock = await asyncio.get_running_loop().create_server(server.http.protocols, "127.0.0.1", 0)
        url = f"http://127.0.0.1:{sock.sockets[0].getsockname()[1]}"
        path = "/api/v1/namespaces/default/services/http:web:80/proxy/a"
        async with aiohttp.ClientSession(url) as session:
            for token, code in (("admin-token", 404), ("joe-token", 403)):
                async with session.put(path, headers={"Authorization": f"Bearer {token}"}) as response:
                    assert response.status == code
        sock.close()
        text = exposition(server.metrics.collect()).decode()
    labels = {"verb": "PUT", "group": "", "resource": "", "subresource": "", "scope": ""}
    assert sample(text, "apiserver_request_total", **labels, code="404") == 1
    events = [event for event in lines(tmp_path / "log") if event["stage"] == "ResponseComplete"]
    assert [event["responseStatus"]["code"] for event in events] == [404, 403]
    assert events[0]["requestURI"] == path
    assert events[0]["objectRef"] == {
        "resource": "services",
        "namespace": "default",
        "name": "http:web:80",
        "subresource": "proxy",
        "apiVersion": "v1",
    }


async def test_watch_is_audited_when_it_starts_and_when_it_ends(make_server, start, tmp_path):
    auditor = Auditor(policy({"level": "Metadata"}), LogBackend(LogFile(path=tmp_path / "log")))
    async with start(make_server(auditor=auditor)) as api:
        events = await api.watch("/api/v1/namespaces?watch=1")
        await api.post("/api/v1/namespaces", {"metadata": {"name": "a"}})
        assert len(await anext(events)) == 1
        await events.aclose()
    stages = [event["stage"] for event in lines(tmp_path / "log") if event["verb"] == "watch"]
    assert stages == ["RequestReceived", "ResponseStarted", "ResponseComplete"]


@pytest.mark.attack("LAN host", "overwrites or evades the audit log")
@pytest.mark.parametrize("unauthenticated_user", [ANONYMOUS, User("")], ids=["none", "wrong"])
def test_unauthenticated_requests_cannot_push_other_entries_out_of_the_audit_log(
    tmp_path, unauthenticated_user
):
    sink = LogBackend(LogFile(path=tmp_path / "log", size=50_000, max_backups=0))
    auditor = Auditor(policy({"level": "Request"}, omitStages=["RequestReceived"]), sink)
    long = "a" * 8000
    for user in (JOE, *[unauthenticated_user] * 100):
        request = Request(
            method="GET", path=f"/{long}", user=user, headers={"user-agent": long, "audit-id": long}
        )
        audit_record = auditor.begin(request, AccessRequest(verb="get", path=request.path))
        audit_record.stage("ResponseStarted", Response())
        sink._write()
    assert [event["user"] for event in lines(tmp_path / "log")] == [
        JOE.tree(),
        *[unauthenticated_user.tree()] * 2,
    ]
    assert lines(tmp_path / "log.anonymous")


@pytest.mark.attack("LAN host", "overwrites or evades the audit log")
@pytest.mark.parametrize("body", [b'{"items":1}', b"[" * 100_000, b'{"a":"\xff"}'], ids=range(3))
def test_request_with_malformed_body_is_still_audited(tmp_path, body):
    rules = policy({"level": "Request"}, omitManagedFields=True, omitStages=["RequestReceived"])
    assert record(tmp_path, rules, Request(method="GET", path=MAPS, user=JOE, body=body), SECRETS, Response())
