"""Tests who may open a stream through `nodes/ssh`, and what the stream carries."""

import asyncio
import contextlib
import json
import logging
import ssl

import aiohttp
import pytest

from edgekube.api.kinds import rbac_v1 as rbac
from edgekube.api.resource import Key
from edgekube.api.types import meta_v1, rbac_v1
from edgekube.apiserver.rbac.bootstrap_policy import rules
from edgekube.protocol.base import ERROR
from tests.support.ports import free_port
from tests.support.ssh_node import ED25519_KEY, echoing_node

__all__ = ["echoing_node"]

PATH = "/api/v1/nodes/pi-1/ssh"
HANDSHAKE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
    "Sec-WebSocket-Protocol": "v5.channel.k8s.io",
}


def session_of(node, token):
    context = ssl.create_default_context(cadata=node.cluster.ca.certificate.decode())
    return aiohttp.ClientSession(
        node.cluster.url,
        connector=aiohttp.TCPConnector(ssl=context),
        headers={"Authorization": f"Bearer {token}"},
    )


@contextlib.asynccontextmanager
async def opened(node, token="admin-token"):
    async with (
        session_of(node, token) as session,
        session.ws_connect(f"{PATH}?port={node.port}", protocols=("v5.channel.k8s.io",)) as socket,
    ):
        yield socket


async def attempt(node, token="admin-token", *, path=PATH, port=None, headers=None):
    """Start a WebSocket handshake, and return the HTTP status with the message of a refusal."""
    query = {"port": node.port if port is None else port}
    async with (
        session_of(node, token) as session,
        session.get(path, params=query, headers=HANDSHAKE | (headers or {})) as response,
    ):
        return response.status, "" if response.status == 101 else (await response.json())["message"]


async def bind(node, role, *, namespace=""):
    """Give the user joe a ClusterRole, in one namespace or in the whole cluster."""
    kind = rbac.ROLE_BINDINGS if namespace else rbac.CLUSTER_ROLE_BINDINGS
    binding = (rbac_v1.RoleBinding if namespace else rbac_v1.ClusterRoleBinding)(
        metadata=meta_v1.ObjectMeta(name=f"joe-{role}", namespace=namespace),
        role_ref=rbac_v1.RoleRef(api_group=rbac.GROUP, kind="ClusterRole", name=role),
        subjects=(rbac_v1.Subject(kind="User", name="joe", api_group=rbac.GROUP),),
    )
    await node.cluster.client.create(kind, binding)


async def bind_rules(node, name, text):
    role = rbac_v1.ClusterRole(metadata=meta_v1.ObjectMeta(name=name), rules=rules(text))
    await node.cluster.client.create(rbac.CLUSTER_ROLES, role)
    await bind(node, name)


async def test_stream_sends_host_keys_then_relays_data_and_logs_the_user(echoing_node, caplog):
    caplog.set_level(logging.INFO)
    async with opened(echoing_node) as socket:
        assert await socket.receive_bytes() == f"\x02{ED25519_KEY}\n".encode()
        await socket.send_bytes(b"\x00hello")
        assert await socket.receive_bytes() == b"\x01hello"
        await socket.send_bytes(b"\xff\x00")
        assert json.loads((await socket.receive_bytes())[1:])["status"] == "Success"
    port = echoing_node.port
    assert f"user 'admin' at 127.0.0.1 opened an SSH stream to port {port} of node pi-1" in caplog.text
    assert f"opened an SSH stream of user 'admin' to port {port}" in caplog.text


@pytest.mark.attack("user", "opens an SSH stream without permission")
async def test_only_the_ssh_role_allows_a_stream(echoing_node):
    node = echoing_node
    # These roles hold the rules of view, edit and admin. No controller aggregates them in this test.
    for role in ("view", "edit", "admin"):
        await bind(node, f"system:aggregate-to-{role}")
    await bind(node, "system:kubelet-api-admin")
    await bind(node, "cluster-admin", namespace="default")
    code, message = await attempt(node, "joe-token")
    assert (code, 'cannot get resource "nodes/ssh"' in message) == (403, True)
    assert (await attempt(node, "joe-token", path="/api/v1/namespaces/default/nodes/pi-1/ssh"))[0] == 404

    await bind_rules(node, "read-everything", "READ * *")
    code, message = await attempt(node, "joe-token")
    assert (code, 'cannot create resource "nodes/ssh"' in message) == (403, True)
    assert (await attempt(node, "joe-token", path="/api/v1/watch/nodes/pi-1/ssh"))[0] == 404
    assert node.agent.streams == 0

    await bind(node, "edgekube:node-ssh")
    assert await attempt(node, "joe-token") == (101, "")


@pytest.mark.attack("stolen board", "opens an SSH stream to another board")
@pytest.mark.parametrize("user", ["system:node:pi-1", "system:node:pi-2"])
async def test_node_cannot_open_a_stream(echoing_node, user):
    headers = {"Impersonate-User": user, "Impersonate-Group": "system:nodes"}
    code, message = await attempt(echoing_node, headers=headers)
    assert (code, f'"{user}" cannot get resource "nodes/ssh"' in message) == (403, True)
    assert await attempt(echoing_node) == (101, "")


@pytest.mark.attack("user", "keeps access after being removed")
async def test_stream_ends_when_the_user_loses_the_verb_create(echoing_node):
    await bind_rules(echoing_node, "read-everything", "READ * *")
    await bind(echoing_node, "edgekube:node-ssh")
    async with opened(echoing_node, "joe-token") as socket:
        await socket.receive_bytes()
        await echoing_node.cluster.client.delete(rbac.CLUSTER_ROLE_BINDINGS, Key("", "joe-edgekube:node-ssh"))
        async with asyncio.timeout(60):
            assert (await socket.receive()).type in {aiohttp.WSMsgType.CLOSED, aiohttp.WSMsgType.ERROR}


@pytest.mark.attack("user", "reaches another port of a node through an SSH stream")
async def test_agent_refuses_a_listening_port_that_its_configuration_omits(echoing_node):
    assert await attempt(echoing_node) == (101, "")
    echoing_node.agent.configure(ssh_ports=(22,))
    code, message = await attempt(echoing_node)
    assert (code, "ssh-ports is 22" in message) == (403, True)


async def test_refusals_name_their_cause(echoing_node):
    node = echoing_node
    assert await attempt(node, port="0") == (400, 'port: Invalid value: "0": must be between 1 and 65535')
    assert await attempt(node, path="/api/v1/nodes/+/ssh") == (404, 'nodes "+" not found')
    assert "requires a WebSocket" in (await attempt(node, headers={"Upgrade": "SPDY/3.1"}))[1]
    node.agent.configure(ssh_ports=(closed := free_port(),))
    code, message = await attempt(node, port=closed)
    assert (code, f"cannot connect to the local port {closed}: Connection refused" in message) == (503, True)


@pytest.mark.attack("stolen board", "misleads the administrator's tools with false data")
async def test_node_cannot_choose_the_status_or_send_control_characters_in_a_refusal(echoing_node):
    async def hostile_agent(_request, stream):
        status = {"reason": "Unauthorized", "message": "\x1b[2J\nPassword:"}
        await stream.send(ERROR, json.dumps(status).encode())

    echoing_node.agent.serve = hostile_agent
    assert await attempt(echoing_node) == (503, "node pi-1 reports: [2JPassword:")


async def test_archive_of_a_volume_requires_the_verb_create_in_the_whole_cluster(echoing_node):
    node = echoing_node
    path = "/apis/edgekube.io/v1/localvolumes/pv/archive"
    as_node = {"Impersonate-User": "system:node:pi-1", "Impersonate-Group": "system:nodes"}
    assert (await attempt(node, path=path, headers=as_node))[0] == 403
    await bind(node, "cluster-admin", namespace="default")
    await bind_rules(node, "read-everything", "READ * *")
    assert 'cannot create resource "localvolumes/archive"' in (await attempt(node, "joe-token", path=path))[1]
    code, message = await attempt(node, "joe-token", path=path.replace("v1", "v1/namespaces/default"))
    assert (code, '"pv"' in message) == (404, False)
    assert '"pv" not found' in (await attempt(node, path=path))[1]


async def test_each_stream_sends_the_current_host_keys(echoing_node, tmp_path):
    file = tmp_path / "ssh_host_ed25519_key.pub"
    file.unlink()
    async with opened(echoing_node) as socket:
        assert await socket.receive_bytes() == b"\x02\n"
    file.write_text(ED25519_KEY)
    async with opened(echoing_node) as socket:
        assert await socket.receive_bytes() == f"\x02{ED25519_KEY}\n".encode()
