"""Tests `edgekube node proxy` against an API server. The suite fleet_updates tests it with OpenSSH."""

import pytest

from edgekube.protocol.base import ERROR, STDERR, STDOUT
from tests.support.ssh_node import ED25519_KEY, EDGEKUBE, echoing_node

__all__ = ["echoing_node"]


async def proxy(node, *arguments, **options):
    command = (EDGEKUBE, "node", "proxy", "pi-1.lab", "--suffix=.lab", f"--port={node.port}", *arguments)
    return await node.cluster.run(*command, env=node.env, **options)


def keys_in(file):
    return [line for line in file.read_text().splitlines() if not line.startswith("#")]


async def test_proxy_relays_more_than_one_window_and_replaces_only_its_own_file(echoing_node, tmp_path):
    file = tmp_path / "new/known_hosts"
    text = "".join(f"{number}\n" for number in range(100_000))
    assert await proxy(echoing_node, f"--known-hosts={file}", stdin=text) == text
    assert keys_in(file) == [f"edgekube-node {ED25519_KEY}"]

    file.write_text("server ssh-rsa AAAA\n")
    assert "which edgekube did not write" in await proxy(echoing_node, f"--known-hosts={file}", code=1)
    assert file.read_text() == "server ssh-rsa AAAA\n"


@pytest.mark.attack("stolen board", "misleads the administrator's tools with false data")
async def test_node_cannot_inject_known_hosts_entries_or_terminal_controls(echoing_node, tmp_path):
    lines = (
        "@cert-authority * ssh-ed25519 AAAA",
        "* ssh-ed25519 AAAA",
        "ssh-ed25519 AAAA\r* ssh-ed25519 AAAA",
        "ssh-ed25519-cert-v01@openssh.com AAAA",
        f"{ED25519_KEY} \x1b]0;comment",
    )

    async def hostile_agent(_request, stream):
        await stream.send(STDERR, "\n".join(lines).encode())
        await stream.send(STDERR, b"\x1b[2J")
        await stream.send(ERROR, b'{"message": "\\u001b[2J"}')

    echoing_node.agent.serve = hostile_agent
    output = await proxy(echoing_node, f"--known-hosts={tmp_path}/known_hosts", code=1)
    assert output == "error: the connection to node pi-1 was lost: ^[[2J\n"
    assert keys_in(tmp_path / "known_hosts") == [f"edgekube-node {ED25519_KEY}"]


async def test_proxy_retries_with_wait_and_relays_nothing_without_a_host_key(echoing_node, tmp_path):
    attempts = []

    async def starting_agent(request, stream):
        attempts.append(request)
        if len(attempts) == 1:
            await stream.close("the agent is starting")
            return
        await stream.send(STDERR, b"\n")
        await stream.send(STDOUT, b"SSH-2.0-greeting")

    echoing_node.agent.serve = starting_agent
    output = await proxy(echoing_node, "--wait=1m", f"--known-hosts={tmp_path}/known_hosts", code=1)
    assert output.startswith("error: node pi-1 reported no SSH host key")
    assert len(attempts) == 2
