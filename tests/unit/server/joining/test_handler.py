"""Tests of each condition under which the join handler stores a request or sends certificates."""

import asyncio
from datetime import timedelta
from unittest.mock import AsyncMock

import msgspec
import pytest

from edgekube.api.errors import StatusError
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.kinds.core_v1 import NODES, SECRETS
from edgekube.config.joining.messages import JoinPending, JoinRequest
from edgekube.config.paths import AgentPaths
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import write_checked_mirror
from edgekube.server.joining.handler import NODE_ANNOTATION, TOKEN_ID_ANNOTATION, JoinHandler
from tests.support.fixed_objects import DELETED, FixedObjects, changed
from tests.support.join_objects import (
    ANNOTATION,
    AUTHORITY,
    BEARER,
    CERTIFICATE,
    CSR,
    FINGERPRINT,
    KEY,
    NODE,
    NOW,
    PRIVATE_KEY,
    REQUEST_NAME,
    SUBJECT,
    encode,
    forged_csr,
    join_request,
    token_secret,
)

FORMER = pki.new_authority("former", NOW - timedelta(days=1000))
OLDEST = pki.new_authority("oldest", NOW - timedelta(days=2000))
LONG_AGO = NOW - timedelta(days=500)
ISSUED = {"status.certificate": encode(CERTIFICATE)}
EXPIRED = {"data.expiration": encode(b"2020-01-01T00:00:00Z")}
GLOBAL_ADDRESS = "2000::1"


class Cluster(FixedObjects):
    async def do(self, call):
        if call.verb == "create":
            labels = msgspec.json.decode(call.body)["metadata"].get("labels", {})
            raise StatusError(f"stored a new request in the pools {list(labels.values())}")
        return await super().do(call)


def handler_of(cluster, folder, *, needs_token=False):
    authorities = [AUTHORITY.certificate, FORMER.certificate]
    return JoinHandler(
        client_for=lambda _token: cluster.client,
        authorities=authorities,
        broker_authorities=authorities,
        local_agent=AgentPaths(folder),
        facts=None,
        admitted=AsyncMock(),
        renew=AsyncMock(return_value=CERTIFICATE),
        needs_token=needs_token,
        clock=NOW.timestamp,
    )


async def send(handler, *, address="192.168.1.2", user="", **message):
    body = msgspec.json.encode(JoinRequest(**{"csr": CSR.decode()} | message))
    try:
        answer = await handler.join(body, address, user_name=user)
    except StatusError as error:
        return str(error)
    return "pending" if isinstance(answer, JoinPending) else f"sent {answer.certificates[:27]}"


@pytest.fixture
def join(tmp_path):
    """Return a function that sends a join request and describes the outcome."""

    async def join(*, node=None, stored=None, secret=None, needs_token=False, **message):
        requests = [] if stored is None else [(CERTIFICATE_SIGNING_REQUESTS, join_request(stored))]
        cluster = Cluster(
            (NODES, changed(NODE, node or {})), (SECRETS, token_secret(secret or {})), *requests
        )
        return await send(handler_of(cluster, tmp_path, needs_token=needs_token), **message)

    return join


SENT = "sent -----BEGIN CERTIFICATE-----"
STORED = "stored a new request"


@pytest.mark.parametrize(
    ("changes", "outcome"),
    [
        ({}, "pools []"),
        ({"secret": {"data.uses": encode(b"5")}}, "pools ['abcdef']"),
        ({"secret": EXPIRED, "needs_token": False}, "pools ['abcdef']"),
        ({"token": "abcdef." + "b" * 16}, "is unknown"),
        (
            {"token": "abcdef." + "b" * 16, "token_authority": pki.fingerprint(FORMER.certificate)},
            "requires a join token",
        ),
        ({"token": "abcdef"}, "must have the form"),
        ({"token": ""}, "requires a join token"),
        ({"token": "", "needs_token": False}, "pools ['no-token']"),
        ({"token": "", "needs_token": False, "address": GLOBAL_ADDRESS}, "requires a join token"),
        ({"token": "", "needs_token": False, "address": "127.200.1.2"}, "requires a join token"),
        ({"token": "", "certificate_end": 0.0}, "was removed"),
        ({"secret": {"data.usage-bootstrap-authentication": ""}}, "is unknown"),
        ({"secret": {"data.node-names": encode(b"other")}}, "requires a valid join token"),
        ({"csr": forged_csr().decode()}, "signature does not match"),
    ],
)
async def test_new_board_needs_a_valid_token_and_its_private_key(join, changes, outcome):
    assert outcome in await join(
        **{"token": BEARER, "needs_token": True, "node": {"metadata.name": "other"}} | changes
    )


def broker_certificate(authority=FORMER, *, identity=FINGERPRINT[:32], issued_at=NOW):
    return pki.sign_request(authority, CSR, pki.Subject(name=identity), issued_at).decode()


@pytest.mark.parametrize(
    ("changes", "outcome"),
    [
        ({"user": "system:node:pi"}, SENT),
        ({"user": "system:node:pi", "node": {KEY: "newer"}}, "was removed"),
        ({"user": "system:node:pi", "node": DELETED}, "was removed"),
        ({"user": "system:node:other"}, STORED),
        ({"needs_token": True}, STORED),
        ({"certificate": broker_certificate()}, SENT),
        ({"certificate": broker_certificate(identity="other")}, STORED),
        ({"certificate": broker_certificate(issued_at=LONG_AGO)}, STORED),
        ({"certificate": broker_certificate(pki.new_authority("former", NOW))}, STORED),
        ({"certificate": broker_certificate(AUTHORITY)}, STORED),
        (
            {
                "certificate": broker_certificate(),
                "node": {"metadata.labels.node-role.kubernetes.io/master": ""},
            },
            "runs on a server",
        ),
    ],
)
async def test_member_renews_without_approval_only_with_a_valid_certificate(join, changes, outcome):
    assert outcome in await join(certificate_end=0.0, **changes)


@pytest.mark.parametrize(
    ("stored", "node", "outcome"),
    [
        (ISSUED, {}, SENT),
        (ISSUED, {KEY: "newer"}, STORED),
        (ISSUED | {"spec.username": "ann"}, {}, STORED),
        (ISSUED | {KEY: "other"}, {}, "another public key"),
        ({"status.certificate": encode(pki.sign_request(FORMER, CSR, SUBJECT, NOW))}, {}, STORED),
        ({"status.conditions": [{"type": "Failed", "status": "True"}]}, {}, STORED),
        ({"status.conditions": [{"type": "Denied", "status": "True"}]}, {}, "denied the join request"),
        ({f"{ANNOTATION}join-reason": "NameTaken"}, {}, "pending"),
    ],
)
async def test_stored_request_is_answered_only_while_it_is_current(join, stored, node, outcome):
    assert outcome in await join(stored=stored, node=node, token=BEARER)


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("secret", "message", "outcome"),
    [
        ({}, {"token": BEARER}, STORED),
        ({}, {}, "too many"),
        ({}, {"csr": forged_csr().decode()}, "too many"),
        (EXPIRED, {"token": BEARER}, "too many"),
        ({}, {"certificate": broker_certificate()}, "too many"),
    ],
)
async def test_only_a_usable_token_lifts_the_rate_limit_of_a_new_board(tmp_path, secret, message, outcome):
    handler = handler_of(Cluster((SECRETS, token_secret(secret))), tmp_path)
    for _ in range(30):
        await send(handler, csr="")
    assert outcome in await send(handler, **message)


@pytest.mark.parametrize(("node_has_old_key", "is_next_key"), [(True, True), (True, False), (False, True)])
async def test_only_the_agent_of_this_server_replaces_its_key(tmp_path, node_has_old_key, is_next_key):
    paths = AgentPaths(tmp_path)
    old_key = pki.new_key()
    write_checked_mirror(paths.key, old_key)
    write_checked_mirror(paths.next_key, PRIVATE_KEY if is_next_key else pki.new_key())
    cluster = Cluster(
        (NODES, changed(NODE, {KEY: pki.key_fingerprint(old_key) if node_has_old_key else "other"}))
    )
    await send(handler_of(cluster, tmp_path), certificate_end=0.0)
    assert cluster.written == ["patch nodes/pi"] * (node_has_old_key and is_next_key)


async def test_request_is_not_stored_in_a_full_pool(tmp_path):
    waiting = [
        (
            CERTIFICATE_SIGNING_REQUESTS,
            join_request({"metadata.name": name, f"{ANNOTATION}join-address": "192.168.1.2"}),
        )
        for name in "abcd"
    ]
    handler = handler_of(Cluster(*waiting), tmp_path)
    assert "too many boards" in await send(handler)
    assert STORED in await send(handler, address="192.168.1.3")


@pytest.mark.parametrize(("secret", "token"), [({}, {TOKEN_ID_ANNOTATION: "abcdef"}), (EXPIRED, {})])
async def test_audit_log_names_the_node_and_only_a_usable_token(tmp_path, secret, token):
    handler = handler_of(Cluster((SECRETS, token_secret(secret))), tmp_path)
    body = msgspec.json.encode(JoinRequest(csr=CSR.decode(), token=BEARER))
    annotations = {}
    with pytest.raises(StatusError, match=STORED):
        await handler.join(body, "192.168.1.2", user_name="", audit_annotations=annotations)
    assert annotations == {NODE_ANNOTATION: "pi"} | token


@pytest.mark.parametrize(("secret", "outcome"), [({}, STORED), (EXPIRED, "pending")])
async def test_only_a_usable_token_replaces_a_pending_request(join, secret, outcome):
    stored = {f"{ANNOTATION}join-reason": "NameTaken", "spec.extra": {"edgekube.io/join-token": ["ghijkl"]}}
    assert outcome in await join(stored=stored, secret=secret, token=BEARER)


@pytest.mark.parametrize("needs_pin", [False, True])
async def test_request_records_that_its_approval_needs_the_pin(tmp_path, needs_pin):
    cluster = Cluster((CERTIFICATE_SIGNING_REQUESTS, join_request({f"{ANNOTATION}join-reason": "NameTaken"})))
    assert await send(handler_of(cluster, tmp_path), needs_pin=needs_pin) == "pending"
    assert [each.split()[0] for each in cluster.written] == ["patch"] * needs_pin


async def test_expired_certificate_of_a_stored_request_is_not_sent(tmp_path):
    handler = handler_of(
        Cluster((NODES, NODE), (CERTIFICATE_SIGNING_REQUESTS, join_request(ISSUED))), tmp_path
    )
    handler.clock = pki.not_after(CERTIFICATE).timestamp
    assert STORED in await send(handler)


async def test_member_with_a_current_certificate_finds_its_server_without_approval(join):
    assert (
        await join(certificate=broker_certificate(AUTHORITY), certificate_end=NOW.timestamp() + 1) == "sent "
    )


@pytest.mark.parametrize(("former", "outcome"), [([], STORED), ([OLDEST], STORED), ([FORMER, OLDEST], SENT)])
async def test_member_switches_only_from_one_of_the_former_cas(tmp_path, former, outcome):
    handler = handler_of(Cluster((NODES, NODE)), tmp_path)
    handler.broker_authorities = [each.certificate for each in (AUTHORITY, *former)]
    assert outcome in await send(handler, certificate_end=0.0, certificate=broker_certificate())


@pytest.mark.parametrize(
    ("is_local_key", "certified", "outcome"),
    [
        (True, "replaced", SENT),
        (True, FINGERPRINT[:32], "must replace its key"),
        (True, None, "must replace its key"),
        (False, "replaced", "must replace its key"),
    ],
    ids=["new key", "old key", "lost certificate", "key of another server"],
)
async def test_node_on_a_server_switches_only_with_a_provably_new_key(
    join, tmp_path, is_local_key, certified, outcome
):
    paths = AgentPaths(tmp_path)
    write_checked_mirror(paths.key, PRIVATE_KEY if is_local_key else pki.new_key())
    if certified:
        write_checked_mirror(paths.broker_certificate, broker_certificate(identity=certified).encode())
    node = {"metadata.labels.node-role.kubernetes.io/master": ""}
    assert outcome in await join(node=node, certificate_end=0.0, certificate=broker_certificate())


@pytest.mark.parametrize("is_local", [False, True])
async def test_only_the_key_of_this_servers_agent_marks_a_request_as_local(tmp_path, is_local):
    write_checked_mirror(AgentPaths(tmp_path).key, PRIVATE_KEY if is_local else pki.new_key())
    cluster = FixedObjects()
    await send(handler_of(cluster, tmp_path))
    [created] = cluster.writes
    assert ("edgekube.io/join-local" in created.body["metadata"]["annotations"]) == is_local


@pytest.mark.parametrize("message", [{}, {"user": "system:node:pi", "certificate_end": 0.0}])
async def test_certificates_are_sent_only_when_the_broker_accepts_the_node(tmp_path, message):
    handler = handler_of(
        Cluster((NODES, NODE), (CERTIFICATE_SIGNING_REQUESTS, join_request(ISSUED))), tmp_path
    )
    handler.admitted.side_effect = [TimeoutError, None]
    assert "broker does not accept" in await send(handler, **message)
    assert await send(handler, **message) == SENT


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("polls", "evicted"), [(False, REQUEST_NAME), (True, "a")], ids=["abandoned", "polled"]
)
async def test_request_is_not_evicted_while_its_board_polls(tmp_path, polls, evicted):
    waiting = {f"{ANNOTATION}join-address": "192.168.1.2", f"{ANNOTATION}join-reason": "NoToken"}
    requests = [join_request(waiting | {"metadata.name": name}) for name in (REQUEST_NAME, "a", "b", "c")]
    cluster = Cluster(*((CERTIFICATE_SIGNING_REQUESTS, each) for each in requests))
    handler = handler_of(cluster, tmp_path)
    other = pki.request(pki.new_key(), SUBJECT).decode()
    assert "too many boards" in await send(handler, csr=other)
    await asyncio.sleep(121)
    if polls:
        assert await send(handler) == "pending"
    assert STORED in await send(handler, csr=other)
    assert cluster.written == [f"delete certificatesigningrequests/{evicted}"]


@pytest.mark.looptime
async def test_board_receives_the_reason_why_its_approved_request_has_failed(tmp_path):
    conditions = [{"type": "Approved", "status": "True"}]

    class FailingSigner(FixedObjects):
        async def do(self, call):
            response = await super().do(call)
            conditions.append({"type": "Failed", "status": "True", "message": "the name is taken"})
            return response

    cluster = FailingSigner((CERTIFICATE_SIGNING_REQUESTS, join_request({"status.conditions": conditions})))
    assert await send(handler_of(cluster, tmp_path)) == "the name is taken"
