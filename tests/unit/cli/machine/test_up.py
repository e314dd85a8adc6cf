"""Tests what `edgekube up` prints about the demo."""

from edgekube.cli.machine.up import print_demo_url
from edgekube.lab.demo import DemoEndpoint


def test_demo_url_follows_a_tunnel_command_only_in_an_ssh_session(monkeypatch, capsys):
    endpoint = DemoEndpoint(address="127.0.0.1", port=30080)
    last_line = "\nThe demo is running at http://127.0.0.1:30080/\n"
    monkeypatch.delenv("SSH_CONNECTION", raising=False)
    print_demo_url(endpoint)
    assert capsys.readouterr().out == last_line

    monkeypatch.setenv("SSH_CONNECTION", "192.0.2.1 50000 192.0.2.2 22")
    monkeypatch.setenv("SUDO_USER", "ann")
    print_demo_url(endpoint)
    tunnel = "ssh -N -L 127.0.0.1:30080:127.0.0.1:30080 ann@192.0.2.2\n"
    assert capsys.readouterr().out.endswith(tunnel + last_line)
