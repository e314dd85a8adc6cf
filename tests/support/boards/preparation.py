"""Runs `edgekube node prepare` with typical flags."""

import json

import pytest

from edgekube.cli.main import run
from edgekube.install import bundle
from tests.support.boards.cards import write_files

TOKEN = f"edge1::{'a' * 64}::abcdef.0123456789abcdef"
KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5 it's $(me)"
# The test vector from IEEE 802.11i, H.4.2, for the passphrase "password" and the SSID "IEEE".
WIFI_KEY = "f42c6fc52df0ebef9ebb4b90b38a5f902e83fe1b135a70e23aed762e9710a12e"


@pytest.fixture
def prepare(capsys):
    def call(*args):
        assert run(["node", "prepare", *map(str, args), "-o", "json"]) == 0
        return json.loads(capsys.readouterr().out)

    return call


@pytest.fixture
def flags(tmp_path):
    names = [f"edgekube_1_{a}.deb" for a in ("arm64", "armhf")] + [
        f"debs/trixie-{a}/crun.deb" for a in ("arm64", "armhf")
    ]
    bundle.seal(write_files(tmp_path / "bundle", {name: name for name in names}))
    (tmp_path / "token").write_text(f"{TOKEN}\r\n", "utf-16")
    (tmp_path / "password").write_text("password\n")
    return [
        *("--name", "pi-03", "--server", "https://192.168.1.10:6443", "--token-file", f"{tmp_path}/token"),
        *("--bundle", f"{tmp_path}/bundle", "--ssh-key", KEY, "--features", "i2c,headless"),
        *("--wifi", "IEEE", "--wifi-country", "no", "--wifi-password-file", f"{tmp_path}/password"),
    ]
