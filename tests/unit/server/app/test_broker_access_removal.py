"""Tests that a removed node loses its open connections and cannot renew its certificates."""

from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from edgekube.api.errors import Forbidden
from edgekube.api.kinds.core_v1 import NODES
from edgekube.server.app.broker_access import BoardAccess
from edgekube.server.app.signing import board_renewer
from tests.support.fixed_objects import DELETED, FixedObjects, changed
from tests.support.join_objects import AUTHORITY, CSR, FINGERPRINT, KEY, NODE, forged_csr


def node(changes):
    return msgspec.convert(changed(NODE, changes), NODES.type)


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("changes", "remaining"), [(DELETED, {}), ({KEY: ""}, {}), ({KEY: "b2"}, {"b2": "pi"})]
)
async def test_old_key_is_refused_before_its_connections_are_closed(
    tmp_path, monkeypatch, changes, remaining
):
    objects = FixedObjects((NODES, NODE))
    informers = objects.informers()
    admitted = {FINGERPRINT[:32]: "pi"}
    broker = Mock(boards=admitted, end_session=AsyncMock())
    broker.options.directory = tmp_path
    broker.write_boards.return_value = admitted
    access = BoardAccess(broker, informers, [], broker.end_connections)
    monkeypatch.setattr(access, "_end_session", broker.end_session)
    await access.load(objects.client)
    await access.reconcile("")
    informers.of(NODES).set(node(changes))
    await access.reconcile("")
    assert [(name, *arguments) for name, arguments, _ in broker.mock_calls] == [
        ("set_boards", admitted),
        ("write_boards", remaining),
        ("reload",),
        ("end_connections", "system:node:pi"),
        ("end_session", FINGERPRINT[:32]),
    ]


async def test_certificates_are_renewed_only_for_the_holder_of_the_current_key():
    renew = board_renewer(Mock(client=AUTHORITY, broker=AUTHORITY), FixedObjects((NODES, NODE)).client)
    assert await renew(node({}), CSR)
    for changes, request in (({KEY: "b2"}, CSR), ({}, forged_csr()), ({KEY: ""}, forged_csr()), ({}, b"")):
        with pytest.raises(Forbidden, match="not signed with the key"):
            await renew(node(changes), request)
