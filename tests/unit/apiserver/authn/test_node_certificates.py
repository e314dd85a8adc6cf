"""Tests that a node's certificate is valid only while its Node has the same key."""

import pytest

from edgekube.api.errors import Unauthorized
from edgekube.api.kinds.core_v1 import NODES
from edgekube.apiserver.authn.authenticator import Credentials
from edgekube.apiserver.authn.certificates import certified_user
from edgekube.apiserver.authn.node_certificates import BoardAuthenticator
from tests.support.fixed_objects import DELETED, FixedObjects, changed, named

UID = "1.3.6.1.4.1.57683.2"
KEY = "metadata.annotations.edgekube.io/node-key"


def credentials(subject_changes):
    subject = {
        "commonName": "system:node:pi",
        "organizationName": "system:nodes",
        UID: "k1",
    } | subject_changes
    certificate = {
        "subject": (tuple(subject.items()),),
        "notBefore": "Jan  1 00:00:00 2000 GMT",
        "notAfter": "Jan  1 00:00:00 2200 GMT",
    }
    return Credentials(certificate=certificate)


async def authenticate(subject_changes, node_changes):
    objects = FixedObjects((NODES, changed(named("pi"), {KEY: "k1"} | node_changes)))
    return await BoardAuthenticator(objects).authenticate(credentials(subject_changes))


@pytest.mark.parametrize(
    ("subject", "node"),
    [
        ({}, {KEY: "k2"}),
        ({}, DELETED),
        ({}, {"metadata.name": "other"}),
        ({UID: ""}, {}),
        ({UID: ""}, {KEY: ""}),
        ({"commonName": "ann"}, {}),
        ({"organizationName": "staff"}, {KEY: "k2"}),
    ],
)
async def test_certificate_without_the_key_of_a_current_node_is_refused(subject, node):
    assert (await authenticate({}, {})).name == "system:node:pi"
    with pytest.raises(Unauthorized):
        await authenticate(subject, node)


async def test_api_server_checks_the_key_before_it_accepts_the_certificate_as_a_user(api_server, api_client):
    await api_client.create(NODES, changed({"metadata": {"name": "pi"}}, {KEY: "k1"}))
    authentication = api_server.services.authentication
    assert (await authentication.user_of(credentials({}))).name == "system:node:pi"
    with pytest.raises(Unauthorized):
        await authentication.user_of(credentials({UID: "former"}))


def test_only_organizations_become_groups_and_a_certificate_needs_a_name():
    user = certified_user(credentials({"serialNumber": "system:masters"}))
    assert (user.groups, user.uid) == (("system:nodes", "system:authenticated"), "k1")
    assert certified_user(credentials({"commonName": ""})) is None
