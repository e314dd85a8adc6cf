"""Tests that a machine keeps the secret of its join token only until it has joined."""

import json
from datetime import UTC, datetime

import pytest

from edgekube.agent.joining.enroll_process import ensure_member
from edgekube.cli import main
from edgekube.config import membership
from edgekube.config.membership import Membership
from edgekube.config.options import AgentOptions, ServerOptions
from edgekube.config.paths import INSTALLED_TOKEN, AgentPaths, ServerPaths
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import remove_mirrored, write_checked_mirror
from edgekube.lib.filesystem.files import write_atomic
from edgekube.server.app.ha.startup import _initial_state
from edgekube.server.ha.state import MemberState, Phase, save_state
from tests.support.joining import FACTS

pytestmark = pytest.mark.attack("stolen board", "reads the join token from the SD card")

AUTHORITY = pki.new_authority("own", datetime.now(UTC))
WITHOUT_SECRET = f"edge1::{pki.fingerprint(AUTHORITY.certificate)}\n"
TOKEN = f"{WITHOUT_SECRET.strip()}::abcdef.0123456789abcdef\n"


@pytest.fixture
def installed(tmp_path, monkeypatch):
    """Return the token file of a machine whose root directory is `tmp_path`."""
    file = tmp_path / INSTALLED_TOKEN.relative_to("/")
    write_atomic(file, TOKEN.encode())
    monkeypatch.setattr("edgekube.config.paths.INSTALLED_TOKEN", file)
    return file


@pytest.fixture
def agent(tmp_path):
    return AgentPaths(tmp_path / "var/lib/edgekube/agent")


@pytest.fixture
def install(tmp_path, capsys):
    def run(*args):
        (tmp_path / "given").write_text(TOKEN)
        main.run(["install", *args, f"--root={tmp_path}", "-o", "json", f"--token-file={tmp_path}/given"])
        return json.loads(capsys.readouterr().out)

    return run


def join(paths):
    write_checked_mirror(paths.api_authority, AUTHORITY.certificate)
    write_checked_mirror(paths.key, pki.new_key())
    membership.save(paths.membership, Membership("pi", FACTS))


def test_agent_overwrites_the_secret_of_its_installed_token_after_joining(installed, agent, monkeypatch):
    async def enroll(command):
        assert installed.read_text() == TOKEN
        join(agent)
        return True

    monkeypatch.setattr("edgekube.agent.joining.enroll_process._run", enroll)
    installed.with_name(".token.x1y2").write_text(TOKEN)
    with installed.open() as old_blocks:
        ensure_member(AgentOptions(token_file=installed), agent)
        assert old_blocks.read() == WITHOUT_SECRET
    assert list(installed.parent.iterdir()) == [installed]


@pytest.mark.parametrize("content", [TOKEN, WITHOUT_SECRET.ljust(len(TOKEN), "\n")], ids=["before", "during"])
def test_agent_completes_an_interrupted_erasure_at_its_next_start(installed, agent, content):
    join(agent)
    installed.write_text(content)
    ensure_member(AgentOptions(token_file=installed), agent)
    assert installed.read_text() == WITHOUT_SECRET


def test_agent_keeps_a_token_that_it_needs_or_that_is_not_its_own_copy(installed, agent, tmp_path):
    join(agent)
    (tmp_path / "node-token").write_text(TOKEN)
    ensure_member(AgentOptions(token_file=tmp_path / "node-token"), agent)
    remove_mirrored(agent.key)
    ensure_member(AgentOptions(token_file=installed), agent)
    assert [(tmp_path / "node-token").read_text(), installed.read_text()] == [TOKEN, TOKEN]


async def test_server_erases_the_secret_of_its_token_after_joining(installed, tmp_path, monkeypatch):
    paths = ServerPaths(tmp_path / "server")

    async def join_servers(*_):
        assert installed.read_text() == TOKEN
        return save_state(paths, MemberState(phase=Phase.JOINING))

    monkeypatch.setattr("edgekube.server.ha.joining.join", join_servers)
    options = ServerOptions(data_dir=paths.root, server="https://pi:6443", token_file=installed)
    await _initial_state(options, paths)
    assert installed.read_text() == WITHOUT_SECRET


@pytest.mark.parametrize("lost", ["key", "membership"])
def test_install_stores_the_secret_again_only_if_the_node_must_join_again(installed, agent, install, lost):
    install("agent")
    join(agent)
    ensure_member(AgentOptions(token_file=installed), agent)
    assert not install("agent")["changed"]
    assert installed.read_text() == WITHOUT_SECRET
    remove_mirrored(getattr(agent, lost))
    assert install("agent")["changed"]
    assert installed.read_text() == TOKEN


def test_install_stores_the_secret_of_a_server_token_only_until_the_server_has_joined(
    installed, install, tmp_path
):
    args = ("server", "--server=https://pi:6443")
    install(*args)
    assert installed.read_text() == TOKEN
    unit = (tmp_path / "etc/systemd/system/edgekube-server.service").read_text()
    assert "-/etc/edgekube/token" in unit
    save_state(ServerPaths(tmp_path / "var/lib/edgekube/server"), MemberState(phase=Phase.MEMBER))
    install(*args)
    assert installed.read_text() == WITHOUT_SECRET
