"""Tests of each condition under which the join handler stores a request or sends certificates."""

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
from edgekube.server.joining.handler import JoinHandler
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
    SUBJECT,
    encode,
    forged_csr,
    join_request,
    token_secret,
)

FORMER = pki.new_authority("former", NOW - timedelta(days=1000))
LONG_AGO = NOW - timedelta(days=500)
ISSUED = {"status.certificate": encode(CERTIFICATE)}
GLOBAL_ADDRESS = "2000::1"


class Cluster(FixedObjects):
    async def do(self, call):
        if call.verb == "create":
            raise StatusError("stored a new request")
        return await super().do(call)


@pytest.fixture
def join(tmp_path):
    """Return a function that sends a join request and describes the outcome."""

    async def join(
        *, node=None, stored=None, secret=None, address="192.168.1.2", user="", needs_token=False, **message
    ):
        requests = [] if stored is None else [(CERTIFICATE_SIGNING_REQUESTS, join_request(stored))]
        cluster = Cluster(
            (NODES, changed(NODE, node or {})), (SECRETS, token_secret(secret or {})), *requests
        )
        authorities = [AUTHORITY.certificate, FORMER.certificate]
        handler = JoinHandler(
            client_for=lambda _token: cluster.client,
            authorities=authorities,
            broker_authorities=authorities,
            local_agent=AgentPaths(tmp_path),
            facts=None,
            admitted=AsyncMock(),
            renew=AsyncMock(return_value=CERTIFICATE),
            needs_token=needs_token,
            clock=NOW.timestamp,
        )
        body = msgspec.json.encode(JoinRequest(**{"csr": CSR.decode()} | message))
        try:
            answer = await handler.join(body, address, user_name=user)
        except StatusError as error:
            return str(error)
        return "pending" if isinstance(answer, JoinPending) else f"sent {answer.certificates[:27]}"

    return join


SENT = "sent -----BEGIN CERTIFICATE-----"
STORED = "stored a new request"


@pytest.mark.parametrize(
    ("changes", "outcome"),
    [
        ({}, STORED),
        ({"token": "abcdef." + "b" * 16}, "is unknown"),
        (
            {"token": "abcdef." + "b" * 16, "token_authority": pki.fingerprint(FORMER.certificate)},
            "requires a join token",
        ),
        ({"token": "abcdef"}, "must have the form"),
        ({"token": ""}, "requires a join token"),
        ({"token": "", "needs_token": False}, STORED),
        ({"token": "", "needs_token": False, "address": GLOBAL_ADDRESS}, "requires a join token"),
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
        ({"status.conditions": [{"type": "Denied", "status": "True"}]}, {}, "denied the join request"),
        ({f"{ANNOTATION}join-reason": "NameTaken"}, {}, "pending"),
    ],
)
async def test_stored_request_is_answered_only_while_it_is_current(join, stored, node, outcome):
    assert outcome in await join(stored=stored, node=node, token=BEARER)
