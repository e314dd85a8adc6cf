"""Tests that the control plane connects its security checks to the components that need them."""

import asyncio
import ssl
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.apiserver.store.etcd.election import Term
from edgekube.config.joining.join_tokens import JoinToken
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.server.app import config, control_plane, leader
from edgekube.server.app.ha import brokers, leadership
from edgekube.server.security import credentials
from tests.support.fixed_objects import DELETED, FixedObjects
from tests.support.join_objects import AUTHORITY, token_secret
from tests.support.tasks import running


def test_api_server_and_broker_each_trust_only_their_own_ca(tmp_path):
    options = ServerOptions(data_dir=tmp_path)
    paths = ServerPaths(tmp_path)
    authorities = credentials.prepare(options, paths).authorities
    assert authorities.client != authorities.broker
    assert config.broker_options(options, paths).authority.read_bytes() == authorities.broker.certificate
    assert config.tls_context(paths).get_ca_certs(binary_form=True) == [
        ssl.PEM_cert_to_DER_cert(authorities.client.certificate.decode())
    ]


@pytest.mark.parametrize("is_first", [True, False])
async def test_first_server_revokes_stored_credentials_after_a_ca_rotation(is_first):
    plane = AsyncMock()
    plane.manager.list.return_value = Mock(items=[])
    await control_plane.ControlPlane.complete_rotation(plane, is_first=is_first)
    assert plane.manager.delete_collection.called == is_first
    assert plane._encryption.rotate.called == is_first


@pytest.mark.parametrize(
    ("changes", "is_revoked"), [({}, False), (DELETED, True), ({"metadata.name": "other"}, True)]
)
async def test_deleted_node_token_counts_as_revoked(changes, is_revoked):
    client = FixedObjects((SECRETS, token_secret(changes))).client
    assert await control_plane._is_revoked(client, JoinToken("", "abcdef", "")) == is_revoked


@pytest.mark.looptime
@pytest.mark.parametrize("has_lease", [True, False])
async def test_leader_uses_the_brokers_and_the_virtual_ip_only_while_it_has_its_lease(
    tmp_path, monkeypatch, has_lease
):
    term = Term(None, lambda: has_lease)
    monkeypatch.setattr(
        brokers, "MultiBrokerTransport", lambda *_, is_entitled, **_options: Mock(is_entitled=is_entitled)
    )
    transports = brokers.BrokerLinks(ServerOptions(data_dir=tmp_path), Mock()).open_hub(term)
    assert [each.is_entitled() for each in transports] == [has_lease, has_lease]

    hold = AsyncMock()
    monkeypatch.setattr(leadership.virtual_ip, "hold", hold)
    async with running(leadership._hold_virtual_ip("192.0.2.9", term)):
        await asyncio.sleep(0.1)
    assert [each.args for each in hold.await_args_list] == [("192.0.2.9", term.is_valid)] * has_lease


def test_hub_writes_reports_with_the_rights_of_their_node(monkeypatch):
    monkeypatch.setattr(leader, "Hub", lambda *_, clients, **_options: Mock(clients=clients))
    api = Mock()
    secret = Mock(authorities=Mock(server=AUTHORITY))
    hub = leader.build_hub(ServerOptions(), secret, api=api, informers=Mock(), transport=None, downward=None)
    hub.clients("pi")
    (user,) = api.local.call_args.args
    assert (user.name, user.groups) == ("system:node:pi", ("system:nodes", "system:authenticated"))
