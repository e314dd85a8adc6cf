"""Tests how the host key of an SFTP destination is found with the real ssh-keygen."""

import subprocess

import pytest

from edgekube.cli.backup.destination import add_destination_options, read_destination
from edgekube.cli.parsing import Parser, UsageError


def destination(*words):
    parser = Parser()
    add_destination_options(parser)
    return read_destination(parser.parse(words))


def test_sftp_uses_the_trusted_key_of_that_host_and_port(tmp_path):
    subprocess.run(
        ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", tmp_path / "key"], check=True
    )
    public = (tmp_path / "key.pub").read_text().strip()
    (tmp_path / "hosts").write_text(f"[nas]:2222 {public}\n")
    subprocess.run(["ssh-keygen", "-H", "-f", tmp_path / "hosts"], check=True)
    flags = (f"--ssh-key={tmp_path / 'key'}", f"--known-hosts={tmp_path / 'hosts'}")
    found = destination("sftp://pi@nas:2222/backups", *flags)
    assert (found.host_keys, found.ssh_key) == ((public,), (tmp_path / "key").read_text())
    with pytest.raises(UsageError, match="has no host key of nas"):
        destination("sftp://pi@nas/backups", *flags)
