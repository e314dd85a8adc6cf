"""Tests of each condition for approving a join request and for giving a Node to its key."""

import pytest

from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.kinds.core_v1 import NODES, SECRETS
from edgekube.api.resource import Key
from edgekube.server.controllers.certificates.join_requests import BoardRequestReconciler
from edgekube.server.controllers.context import ControllerContext, ControllerOptions
from tests.support.fixed_objects import DELETED, FixedObjects, changed, named
from tests.support.join_objects import (
    ANNOTATION,
    CERTIFICATE,
    KEY,
    NOW,
    REQUEST_NAME,
    encode,
    forged_csr,
    join_request,
    token_secret,
)

APPROVED = {"status.conditions": [{"type": "Approved", "status": "True"}]}
CHOSEN = {f"{ANNOTATION}join-chosen-name": "pi"}
REPLACES = {f"{ANNOTATION}join-replaces": "old"}


async def reconcile(*, request=None, token=None, node=None):
    """Return the names that got certificates, and the writes. The arguments change a valid first join."""
    objects = FixedObjects(
        (CERTIFICATE_SIGNING_REQUESTS, join_request(request or {})),
        (SECRETS, token_secret(token or {})),
        (NODES, changed(named("pi"), node or {})),
    )
    signed = []

    def sign(name, _identity, _request):
        signed.append(name)
        return CERTIFICATE

    options = ControllerOptions(sign_board=sign, clock=NOW.timestamp, scheme=None)
    context = ControllerContext(objects.client, objects.informers(), options, None)
    await BoardRequestReconciler(context).reconcile(Key("", REQUEST_NAME))
    return signed, objects.writes


@pytest.mark.parametrize(
    "changes",
    [
        {"request": {"spec.extra": {}}},
        {"request": {"spec.username": "ann"}},
        {"request": {"spec.groups": []}},
        {"request": {"spec.signerName": "example.com/other"}},
        {"request": {"spec.usages": ["server auth"]}},
        {"request": {"spec.request": encode(forged_csr())}},
        {"request": {"status.conditions": [{"type": "Denied", "status": "True"}]}},
        {"request": CHOSEN},
        {"request": DELETED},
        {"token": DELETED},
        {"token": {"metadata.name": "other"}},
        {"token": {"type": "Opaque"}},
        {"token": {"data.expiration": encode(b"2026-01-01T00:00:00Z")}},
        {"token": {"data.uses": encode(b"1"), "data.used-by": encode(b"other")}},
        {"token": {"data.node-names": encode(b"pi2")}},
        {"token": {"data.serials": encode(b"s12")}},
        {"node": DELETED},
        {"node": {KEY: "old"}},
        {"node": {KEY: "old", "metadata.name": "other", f"{ANNOTATION}board-serial": "s1"}},
    ],
)
async def test_request_is_not_approved_automatically(changes):
    signed, writes = await reconcile(**changes)
    assert signed == []
    assert not [write for write in writes if write.target.endswith(("/approval", "nodes/pi"))]


async def test_valid_request_is_counted_first_and_each_write_has_a_precondition():
    signed, (use, approval, record, node, certificate) = await reconcile(
        token={"data.uses": encode(b"1"), "metadata.resourceVersion": "7"}
    )
    assert signed == ["pi"]
    assert use.body["data"]["used-by"]
    assert use.body["metadata"] == {"resourceVersion": "7"}
    assert approval.body["metadata"] == {"resourceVersion": "5"}
    assert record.target == "configmaps/node-name.pi"
    assert node.body["metadata"]["uid"] == "uid-pi"
    assert certificate.body["metadata"] == {"uid": f"uid-{REQUEST_NAME}"}


@pytest.mark.parametrize(
    ("approval", "node", "expected"),
    [
        (CHOSEN | REPLACES, {}, ["pi"]),
        (CHOSEN | REPLACES, {KEY: "newer"}, []),
        (CHOSEN | REPLACES, DELETED, []),
        (CHOSEN | REPLACES | {"spec.username": "ann"}, {}, ["pi-s1"]),
        (CHOSEN, {}, []),
        (REPLACES, {}, ["pi-s1"]),
    ],
)
async def test_approval_replaces_only_the_key_that_the_administrator_named(approval, node, expected):
    signed, _ = await reconcile(request=APPROVED | approval, node={KEY: "old"} | node)
    assert signed == expected


async def test_rejected_board_does_not_use_the_token_because_a_counted_use_is_approved_later():
    token = {"data.uses": encode(b"1"), "data.serials": encode(b"other")}
    _, writes = await reconcile(token=token)
    assert not [write for write in writes if write.target.startswith("secrets")]
    signed, _ = await reconcile(token=token | {"data.used-by": encode(REQUEST_NAME[-12:].encode())})
    assert signed == ["pi"]


async def test_request_of_a_user_is_not_presented_as_a_waiting_board():
    assert await reconcile(request={"spec.username": "ann"}) == ([], [])


async def test_approved_request_with_a_forged_signature_fails():
    signed, [write] = await reconcile(request=APPROVED | {"spec.request": encode(forged_csr())})
    assert (signed, write.body["status"]["conditions"][-1]["type"]) == ([], "Failed")
