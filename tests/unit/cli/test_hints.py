"""Tests that the commands suggested by edgekube.cli.hints work when the user pastes them."""

from pathlib import Path

import pytest

from edgekube.cli import hints
from edgekube.cli.main import run
from edgekube.cli.parsing import UsageError


@pytest.fixture(autouse=True)
def installed_program(monkeypatch):
    monkeypatch.setattr(hints, "program", lambda **_: ["edgekube"])
    for name in ("SUDO_UID", "SUDO_USER", "SUDO_COMMAND", "KUBECONFIG", "SSH_CONNECTION"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize(
    ("effective_uid", "sudo_uid", "expected"),
    [(1000, None, "sudo edgekube down"), (0, "1000", "sudo edgekube down"), (0, None, "edgekube down")],
    ids=["user", "user-with-sudo", "root"],
)
def test_command_suggested_by_the_cli_keeps_sudo_unless_the_shell_runs_as_root(
    monkeypatch, effective_uid, sudo_uid, expected
):
    monkeypatch.setattr("os.geteuid", lambda: effective_uid)
    if sudo_uid:
        monkeypatch.setenv("SUDO_UID", sudo_uid)
    assert hints.sudo_command_line("down") == expected
    assert hints.pasteable("sudo edgekube down", ("down",)) == expected


def test_command_suggested_by_the_cli_omits_sudo_in_a_root_shell_started_by_sudo(monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setenv("SUDO_UID", "1000")
    monkeypatch.setenv("SUDO_COMMAND", "/bin/bash")
    assert hints.sudo_command_line("down") == "edgekube down"


def test_command_suggested_for_an_unreadable_kubeconfig_keeps_every_flag_that_the_user_gave(
    monkeypatch, tmp_path
):
    def deny(*_, **__):
        raise PermissionError

    args = ["user", "kubeconfig", "--merge", "--data-dir", str(tmp_path)]
    monkeypatch.setattr("sys.argv", ["edgekube", *args])
    monkeypatch.setenv("KUBECONFIG", "/home/ann/pis.yaml")
    monkeypatch.setattr(Path, "read_text", deny)
    with pytest.raises(UsageError) as error:
        run(args)
    assert str(error.value).endswith(f"sudo --preserve-env=KUBECONFIG edgekube {' '.join(args)}")


def test_ssh_tunnel_is_suggested_only_for_a_loopback_address_in_an_ssh_session(monkeypatch):
    assert hints.ssh_tunnel_advice("127.0.0.1", 8446) == ""
    monkeypatch.setenv("SSH_CONNECTION", "192.0.2.1 50000 192.0.2.2 2222")
    monkeypatch.setenv("SUDO_USER", "ann")
    assert hints.ssh_tunnel_advice("192.0.2.2", 8446) == ""
    advice = hints.ssh_tunnel_advice("127.0.0.1", 8446)
    assert advice.endswith("ssh -N -L 127.0.0.1:8446:127.0.0.1:8446 -p 2222 ann@192.0.2.2")
