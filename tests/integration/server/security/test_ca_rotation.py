"""Tests with the real openssl which certificates are valid in each phase of a CA rotation."""

import subprocess
from datetime import UTC, datetime

import pytest

from edgekube.config.joining import authority_history, trust
from edgekube.config.joining.join_tokens import JoinToken
from edgekube.server.security import credentials, server_files
from edgekube.server.security.ca_rotation import Phase
from tests.support.ca_rotation import OPTIONS, enter, new_rotation, paths

__all__ = ["paths"]


def verifies(authority, chain):
    """Return whether OpenSSL accepts the first certificate of the file `chain`."""
    command = ("openssl", "verify", "-x509_strict", "-CAfile", authority, "-untrusted", chain, chain)
    return subprocess.run(command, check=False, capture_output=True).returncode == 0


@pytest.mark.parametrize(
    ("phase", "signs", "accepts"),
    [
        (Phase.PREPARED, "old", ["old"]),
        (Phase.TRUSTING, "old", ["old", "new"]),
        (Phase.OVERLAP, "new", ["new", "old"]),
        (Phase.RETIRED, "new", ["new"]),
    ],
)
def test_each_phase_signs_with_one_generation_and_accepts_one_or_both(paths, phase, signs, accepts):
    rotation = new_rotation(paths)
    secret = enter(paths, rotation, phase)
    assert secret.service_account_key == getattr(rotation, signs)["tls/service-account.key"]
    for name in server_files.AUTHORITIES:
        expected = b"".join(getattr(rotation, each)[f"tls/{name}-ca.crt"] for each in accepts)
        assert paths.trusted(name).read_bytes() == expected
    assert verifies(paths.tls / "peer-ca.crt", paths.tls / "peer.crt")


def test_every_former_server_ca_verifies_the_api_server_but_not_the_reverse(paths, tmp_path):
    first_token = JoinToken.parse(paths.node_token.read_text())
    for number in range(3):
        (tmp_path / f"ca{number}").write_bytes(paths.api_authority.read_bytes())
        (tmp_path / f"leaf{number}").write_bytes((paths.tls / "apiserver.crt").read_bytes())
        enter(paths, new_rotation(paths), Phase.RETIRED)
    for number in range(3):
        assert verifies(tmp_path / f"ca{number}", paths.tls / "apiserver.crt")
        assert not verifies(paths.api_authority, tmp_path / f"leaf{number}")
    assert len(authority_history.authorities(paths.tls / "broker-ca.crt")) == 4
    assert not credentials.renew(OPTIONS, paths, datetime.now(UTC))
    assert trust.token_mismatch(first_token, paths) is None
    assert trust.token_mismatch(JoinToken.new("0" * 64), paths)
