"""Tests that `edgekube agent` and `edgekube install` trust only the cluster that the owner named."""

import json
import socket
import ssl
import threading
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from edgekube.agent.joining.enroll_process import ensure_member, warn_of_ignored_options
from edgekube.agent.joining.enrollment import Enrollment
from edgekube.agent.joining.identity import Applicant
from edgekube.cli import main
from edgekube.config import membership
from edgekube.config.joining.authority_history import history_file
from edgekube.config.joining.join_tokens import JoinToken
from edgekube.config.joining.messages import JoinAnswer
from edgekube.config.joining.trust import former_authorities, server_mismatch, token_mismatch
from edgekube.config.membership import ClusterFacts, Membership, NotJoined
from edgekube.config.options import AgentOptions
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.host.board.system_files import SystemFiles
from edgekube.install import installed_trust, service_settings, settings
from edgekube.install.settings import Settings
from edgekube.lib import pki
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import copy_of, remove_mirrored, write_checked_mirror
from edgekube.lib.filesystem.files import write_atomic

OWN = pki.new_authority("own", datetime.now(UTC))
OTHER = pki.new_authority("other", datetime.now(UTC))
FACTS = ClusterFacts(
    cluster="edgekube",
    brokers=("mqtts://127.0.0.1:8883",),
    cluster_dns="",
    cluster_domain="",
    cluster_cidr="",
    service_cidr="",
)
MEMBER = Membership("pi", FACTS, "https://127.0.0.1:1")
MISMATCH = r"token is for the cluster with the CA hash (?s:.*) edgekube uninstall"


def token_file(folder, authority, encoding="utf-8"):
    file = folder / "token"
    file.write_text(f"{JoinToken.new(pki.fingerprint(authority.certificate))}\r\n", encoding)
    return file


def joined(data_dir):
    """Store a membership in the cluster whose CA is `OWN`."""
    paths = AgentPaths(data_dir)
    write_checked_mirror(paths.api_authority, OWN.certificate)
    membership.save(paths.membership, MEMBER)
    return paths


@contextmanager
def server_of(authority, folder, *, certified_host="127.0.0.1"):
    """Yield the URL of a server that answers only one TLS connection with its CA certificate."""
    files = (folder / "server.crt", folder / "server.key")
    pki.issue(authority, pki.Subject(name="server", hosts=(certified_host,)), datetime.now(UTC)).save(*files)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*files)

    def accept_once():
        with listener:
            return listener.accept()[0]

    def answer():
        with suppress(OSError), context.wrap_socket(accept_once(), server_side=True) as connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.0 200 OK\r\n\r\n" + authority.certificate)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(30)
        url = f"https://127.0.0.1:{listener.getsockname()[1]}"
        thread = threading.Thread(target=answer)
        thread.start()
        yield url
        thread.join()


@pytest.fixture
def root(tmp_path):
    return tmp_path / "root"


@pytest.fixture
def install(root, capsys):
    def run(*args):
        main.run(["install", f"--root={root}", "-o", "json", *map(str, args)])
        return json.loads(capsys.readouterr().out)

    return run


@pytest.mark.parametrize("server", ["", "auto", "https://127.0.0.1:1"])
def test_agent_contacts_no_server_without_a_join_token_or_the_insecure_join_flag(
    tmp_path, monkeypatch, server
):
    started = []

    async def record(command):
        started.append(command)
        return False

    monkeypatch.setattr("edgekube.agent.joining.enroll_process._run", record)
    with pytest.raises(NotJoined, match=r"needs a join token.* --insecure-join"):
        ensure_member(AgentOptions(server=server), AgentPaths(tmp_path))
    assert started == []
    with pytest.raises(NotJoined, match="joining the cluster failed"):
        ensure_member(AgentOptions(server=server, insecure_join=True), AgentPaths(tmp_path))
    assert f"--server={server or 'auto'}" in started[0]


def test_agent_refuses_to_start_with_a_join_token_of_another_cluster(tmp_path):
    paths = joined(tmp_path)
    options = AgentOptions(token_file=token_file(tmp_path, OTHER))
    with pytest.raises(NotJoined, match=MISMATCH):
        ensure_member(options, paths)
    token_file(tmp_path, OWN)
    assert ensure_member(options, paths) == MEMBER
    options.token_file.write_bytes(b"\xff damaged")
    assert ensure_member(options, paths) == MEMBER
    own = pki.fingerprint(OWN.certificate)
    options.token_file.write_text(str(JoinToken.new(f"{int(own, 16) ^ 1:064x}")))
    assert ensure_member(options, paths) == MEMBER, "a flipped bit in the token should not stop the agent"


@pytest.mark.parametrize(("authority", "is_reported"), [(OWN, False), (OTHER, True)], ids=["own", "other"])
async def test_agent_warns_when_the_configured_server_belongs_to_another_cluster(
    tmp_path, caplog, authority, is_reported
):
    paths = joined(tmp_path / "agent")
    with server_of(authority, tmp_path) as url:
        await warn_of_ignored_options(AgentOptions(data_dir=paths.root, server=url, node_name="pi"), MEMBER)
    assert ("ServerOfAnotherCluster" in caplog.text) == is_reported
    with server_of(authority, tmp_path) as url:
        found = installed_trust.conflicts(Settings("agent", {"data-dir": tmp_path, "server": url}), None)
    assert [each.reason for each in found] == ["ServerOfAnotherCluster"] * is_reported


def test_installer_recognizes_the_cluster_of_a_node_by_its_second_copies(tmp_path):
    paths = joined(tmp_path / "agent")
    paths.membership.unlink()
    paths.api_authority.unlink()
    installed = Settings("agent", {"data-dir": tmp_path})
    assert installed_trust.is_member(installed)
    found = installed_trust.conflicts(installed, JoinToken.read(token_file(tmp_path, OTHER)))
    assert [each.reason for each in found] == ["TokenForAnotherCluster"]


@pytest.mark.parametrize("current", range(3))
def test_only_the_cas_after_the_current_one_in_the_history_are_former_cas(tmp_path, current):
    history = [pki.new_authority("next", datetime.now(UTC)).certificate, OWN.certificate, OTHER.certificate]
    paths = AgentPaths(tmp_path)
    write_checked_mirror(history_file(paths.api_authority), b"".join(history))
    write_checked_mirror(paths.api_authority, history[current])
    assert former_authorities(paths) == [pki.fingerprint(each) for each in history[current + 1 :]]


@pytest.mark.parametrize("kind", [AgentPaths, ServerPaths])
def test_machine_without_a_cluster_accepts_any_token(tmp_path, kind):
    assert token_mismatch(JoinToken.read(token_file(tmp_path, OTHER)), kind(tmp_path)) is None


@pytest.mark.parametrize("role", ["agent", "both"])
@pytest.mark.parametrize(("authority", "is_refused"), [(OWN, False), (OTHER, True)], ids=["own", "other"])
def test_installer_recognizes_the_cluster_of_a_node_that_has_lost_its_ca_certificate(
    tmp_path, role, authority, is_refused
):
    paths = AgentPaths(tmp_path / "agent")
    membership.save(paths.membership, replace(MEMBER, authority=pki.fingerprint(OWN.certificate)))
    installed = Settings(role, {"data-dir": "/", "server": "https://127.0.0.1:1"})
    token = JoinToken.read(token_file(tmp_path, authority))
    found = installed_trust.conflicts(installed, token, root=tmp_path)
    assert [each.reason for each in found] == ["TokenForAnotherCluster"] * is_refused


def test_installer_needs_no_token_for_a_node_that_has_lost_its_ca_certificate(tmp_path):
    installed = Settings("agent", {"data-dir": tmp_path})
    assert not installed_trust.is_member(installed)
    membership.save(AgentPaths(tmp_path / "agent").membership, MEMBER)
    assert installed_trust.is_member(installed)


@pytest.mark.parametrize(("authority", "is_refused"), [(OWN, False), (OTHER, True)], ids=["own", "other"])
def test_node_with_a_damaged_membership_file_still_refuses_to_join_another_cluster(
    tmp_path, authority, is_refused
):
    paths = joined(tmp_path)
    for file in (paths.membership, copy_of(paths.membership)):
        file.write_text("damaged")
    applicant = Applicant.load(paths, "pi", files=SystemFiles(tmp_path))
    with server_of(authority, tmp_path) as url:
        # The server accepts only the request for its CA, so the join request that follows fails.
        waiting = Enrollment(applicant, [url], searches=False).attempt(None)
    assert ("has a CA that does not match" in waiting.text) == is_refused


@pytest.mark.parametrize(("authority", "are_kept"), [(OWN, True), (OTHER, False)], ids=["own", "other"])
def test_node_that_joins_another_cluster_discards_the_pods_saved_from_its_previous_cluster(
    tmp_path, authority, are_kept
):
    paths = joined(tmp_path)
    write_checked_mirror(paths.key, pki.new_key())
    paths.desired_state.mkdir()
    remove_mirrored(paths.membership)
    applicant = Applicant.load(paths, "pi", files=SystemFiles(tmp_path))
    applicant.save(JoinAnswer("pi", "", "", FACTS, (authority.certificate.decode(),)), server="")
    assert paths.desired_state.exists() == are_kept


@pytest.mark.parametrize("args", [[], ["--server=auto"], ["--server=https://pi1:6443"]])
def test_install_requires_a_join_token_or_the_insecure_join_flag(install, root, args):
    with pytest.raises(EdgekubeError, match="needs a join token"):
        install("agent", *args)
    assert not root.exists()
    assert "+insecure-join: true" in install("agent", *args, "--insecure-join")["diff"]


def test_installed_agent_receives_token_file_flag_even_without_a_server_setting():
    arguments = service_settings.checked_arguments(Settings("agent"), has_token=True)
    assert "--token-file=/etc/edgekube/token" in arguments["agent"]


def test_install_on_a_joined_node_refuses_a_join_token_of_another_cluster(install, root, tmp_path):
    install("agent", "--token-file", token_file(tmp_path, OWN, "utf-16"))
    joined(root / "var/lib/edgekube/agent")
    before = (root / "etc/edgekube/token").read_bytes()
    for role in ("agent", "both"):
        with pytest.raises(EdgekubeError, match=MISMATCH):
            install(role, "--server=https://pi2:6443", "--token-file", token_file(tmp_path, OTHER))
    assert (root / "etc/edgekube/token").read_bytes() == before
    assert settings.load(root) == Settings("agent")
    assert install("--token-file", token_file(tmp_path, OWN))["changed"]


def test_install_on_a_server_refuses_a_join_token_of_another_cluster(install, root, tmp_path):
    paths = ServerPaths(root / "var/lib/edgekube/server")
    write_atomic(paths.api_authority, OWN.certificate)
    paths.member.touch()
    args = ("server", "--server=https://pi2:6443", "--token-file")
    with pytest.raises(EdgekubeError, match=MISMATCH):
        install(*args, token_file(tmp_path, OTHER))
    assert install(*args, token_file(tmp_path, OWN))["changed"]


def test_install_can_remove_a_stored_join_token_of_another_cluster(install, root):
    install("agent", "--insecure-join")
    joined(root / "var/lib/edgekube/agent")
    stored = token_file(root / "etc/edgekube", OTHER)
    with pytest.raises(EdgekubeError, match=MISMATCH):
        install()
    main.run(["config", "unset", "token-file", f"--root={root}"])
    assert not stored.exists()


def test_stored_join_token_does_not_silently_override_the_insecure_join_flag(install, root, tmp_path):
    install("agent", "--token-file", token_file(tmp_path, OWN))
    with pytest.raises(EdgekubeError, match="config set insecure-join=true token-file="):
        install("--insecure-join")
    main.run(["config", "set", "insecure-join=true", "token-file=", f"--root={root}"])
    assert not (root / "etc/edgekube/token").exists()


def test_installing_a_server_with_a_join_token_requires_the_url_of_an_existing_server(install, tmp_path):
    args = ("both", "--token-file", token_file(tmp_path, OWN))
    with pytest.raises(EdgekubeError, match="--token-file needs --server"):
        install(*args)
    assert install(*args, "--server=https://pi1:6443")["changed"]


@pytest.mark.parametrize(("authority", "is_reported"), [(OWN, False), (OTHER, True)], ids=["own", "other"])
def test_server_at_an_uncertified_address_is_recognized_by_its_ca(tmp_path, authority, is_reported):
    paths = joined(tmp_path / "agent")
    with server_of(authority, tmp_path, certified_host="server.example") as url:
        assert (server_mismatch(url, paths.api_authority) is not None) == is_reported
