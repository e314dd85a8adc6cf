"""Tests of each condition for approving a join request and for giving a Node to its key."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest

from edgekube.api.errors import Invalid
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.kinds.core_v1 import CONFIG_MAPS, NODES, PODS, SECRETS
from edgekube.api.resource import Key
from edgekube.lib.aio import cancel_and_wait
from edgekube.server.controllers.certificates.join_requests import BoardRequestReconciler, build
from edgekube.server.controllers.context import ControllerContext, ControllerOptions
from tests.support.fixed_objects import DELETED, FixedObjects, changed, named
from tests.support.join_objects import (
    ANNOTATION,
    CERTIFICATE,
    FINGERPRINT,
    KEY,
    NOW,
    REQUEST_NAME,
    encode,
    forged_csr,
    join_request,
    token_secret,
)
from tests.support.waiting import until

APPROVED = {"status.conditions": [{"type": "Approved", "status": "True"}]}
CHOSEN = {f"{ANNOTATION}join-chosen-name": "pi"}
REPLACES = {f"{ANNOTATION}join-replaces": "old"}
LOCAL = {f"{ANNOTATION}join-local": "true"}
SUCCEEDS = {"data.succeeds": encode(b"earlier")}


def name_record(key):
    """Return the record that the request with the UID `earlier` has received the name `pi`."""
    return CONFIG_MAPS, named("node-name.pi", "kube-system", data={"request": "earlier", "key": key})


def context_of(objects, sign=lambda *_: CERTIFICATE):
    options = ControllerOptions(sign_board=sign, clock=NOW.timestamp, scheme=None)
    return ControllerContext(objects.client, objects.informers(), options, None)


async def reconcile(*, request=None, token=None, node=None, others=(), signing_error=None):
    """Return the names that got certificates, and the writes. The arguments change a valid first join."""
    objects = FixedObjects(
        (CERTIFICATE_SIGNING_REQUESTS, join_request(request or {})),
        (SECRETS, token_secret(token or {})),
        (NODES, changed(named("pi"), node or {})),
        *others,
    )
    signed = []

    def sign(name, _identity, _request):
        if signing_error:
            raise signing_error
        signed.append(name)
        return CERTIFICATE

    await BoardRequestReconciler(context_of(objects, sign)).reconcile(Key("", REQUEST_NAME))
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
        {"token": {"data.uses": encode(b"one")}},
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


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, []),
        ({"request": APPROVED}, []),
        ({"request": APPROVED | CHOSEN}, ["pi"]),
        ({"request": LOCAL}, ["pi"]),
        ({"request": {"metadata.uid": "earlier"}}, ["pi"]),
        ({"token": SUCCEEDS}, ["pi"]),
        ({"token": {"data.succeeds": encode(b"other")}}, []),
        ({"request": APPROVED | CHOSEN | LOCAL | {"spec.username": "ann"}, "token": SUCCEEDS}, []),
    ],
)
async def test_name_of_a_removed_node_is_given_only_if_an_administrator_assigned_it(changes, expected):
    signed, _ = await reconcile(**changes, others=[name_record("old")])
    assert signed == expected


@pytest.mark.parametrize(
    ("node", "former_key", "deleted"),
    [({}, "old", ["pods/app"]), ({}, FINGERPRINT, []), ({KEY: "old"}, "old", [])],
    ids=["another board", "same board", "replaced card"],
)
async def test_only_the_pods_of_another_removed_board_are_deleted(node, former_key, deleted):
    pod = named("app", "default", spec={"nodeName": "pi", "containers": []})
    signed, writes = await reconcile(
        request=APPROVED | CHOSEN | REPLACES, node=node, others=[name_record(former_key), (PODS, pod)]
    )
    assert signed == ["pi"]
    assert [write.target for write in writes if write.verb == "delete"] == deleted


async def test_reused_name_is_reserved_for_its_new_board():
    _, writes = await reconcile(token=SUCCEEDS, others=[name_record("old")])
    [record] = [write for write in writes if write.target == "configmaps/node-name.pi"]
    assert record.body["data"] == {"request": f"uid-{REQUEST_NAME}", "key": FINGERPRINT}


async def test_board_that_waits_for_approval_does_not_use_the_token():
    _, writes = await reconcile(token={"data.uses": encode(b"1")}, node={KEY: "old"})
    assert [write.target for write in writes] == [f"certificatesigningrequests/{REQUEST_NAME}"]


async def test_renewal_keeps_the_recorded_token_and_serial_number_of_the_node():
    _, writes = await reconcile(request=APPROVED, node={KEY: FINGERPRINT})
    [node] = [write for write in writes if write.target == "nodes/pi"]
    assert list(node.body["metadata"]["annotations"]) == ["edgekube.io/certificate-expiry"]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"node": DELETED}, "NodeTerminating"),
        ({"node": {KEY: "old"}}, "Taken"),
        ({"request": APPROVED | {"spec.request": encode(b"damaged")}}, "SignerValidationFailure"),
        ({"signing_error": ValueError("the name is too long")}, "SignerValidationFailure"),
    ],
)
async def test_approved_request_that_cannot_be_issued_fails_instead_of_waiting(changes, reason):
    _, [write] = await reconcile(**{"request": APPROVED | CHOSEN} | changes)
    condition = write.body["status"]["conditions"][-1]
    assert (condition["type"], condition["reason"]) == ("Failed", reason)


async def test_approved_request_fails_if_the_api_rejects_its_name():
    class RejectingObjects(FixedObjects):
        async def do(self, call):
            if call.verb == "create":
                raise Invalid("the name is invalid")
            return await super().do(call)

    objects = RejectingObjects((CERTIFICATE_SIGNING_REQUESTS, join_request(APPROVED)))
    await BoardRequestReconciler(context_of(objects)).reconcile(Key("", REQUEST_NAME))
    [write] = objects.writes
    assert write.body["status"]["conditions"][-1]["type"] == "Failed"


@pytest.mark.parametrize(
    "annotation", [{"join-name": "pi-s1"}, {"join-existing-node": "pi"}, {"board-serial": "s1"}]
)
@pytest.mark.parametrize(("old_key", "new_key"), [(None, "k1"), ("k1", "k2"), ("k1", None), ("", None)])
async def test_change_of_a_conflicting_node_affects_a_waiting_request(annotation, old_key, new_key):
    def node(key):
        tree = changed(named("pi"), {KEY: key, f"{ANNOTATION}board-serial": "s1"})
        return msgspec.convert(tree, NODES.type) if key is not None else None

    request = join_request({ANNOTATION + name: value for name, value in annotation.items()})
    reconciler = BoardRequestReconciler(context_of(FixedObjects((CERTIFICATE_SIGNING_REQUESTS, request))))
    assert list(reconciler.affected_requests(node(old_key), node(new_key))) == [Key("", REQUEST_NAME)]


@pytest.mark.looptime
async def test_request_is_reviewed_once_the_nodes_are_known_and_again_when_its_name_is_taken():
    request = join_request({f"{ANNOTATION}join-name": "pi"})
    context = context_of(FixedObjects((CERTIFICATE_SIGNING_REQUESTS, request)))
    nodes = context.informers.of(NODES)
    controller = build(context)
    review = AsyncMock(return_value=None)
    controller.reconciler = SimpleNamespace(reconcile=review)
    controller.queue.add(Key("", REQUEST_NAME))
    task = asyncio.create_task(controller.run())
    try:
        await asyncio.sleep(1)
        review.assert_not_called()
        nodes.synced.set()
        await until(lambda: review.call_count == 1, seconds=1)
        nodes.set(msgspec.convert(changed(named("pi"), {KEY: "other"}), NODES.type))
        await until(lambda: review.call_count == 2, seconds=1)
    finally:
        await cancel_and_wait(task)


@pytest.mark.parametrize(("approval", "is_replaced"), [(CHOSEN | REPLACES, True), (REPLACES, False)])
async def test_node_that_is_missing_from_the_cache_is_replaced_only_if_it_was_named(approval, is_replaced):
    request = (CERTIFICATE_SIGNING_REQUESTS, join_request(APPROVED | approval))
    objects = FixedObjects(request, (NODES, changed(named("pi"), {KEY: "old"})))
    context = replace(context_of(FixedObjects(request)), client=objects.client)
    await BoardRequestReconciler(context).reconcile(Key("", REQUEST_NAME))
    assert ("patch nodes/pi" in objects.written) == is_replaced
