"""Tests that first-boot.sh uses and then erases the secrets on the boot partition."""

import itertools
import os
import shutil
import subprocess

import pytest

from edgekube.install.firmware import card
from edgekube.install.firmware.wifi import Wifi
from edgekube.lib.formats import yaml
from tests.support.boards.cards import flash, functions_of

pytestmark = pytest.mark.attack("stolen board", "reads secrets from the boot partition")

SECRETS = {b"0123456789abcdef", b"f" * 64, b"plain_text_passwd", b"proxy-secret"}
SETTINGS = card.CardSettings(
    name="pi-03",
    role="agent",
    server="wss://example.com/nodes",
    proxy="http://shop:proxy-secret@proxy:3128",
    token=f"edge1::{'a' * 64}::abcdef.0123456789abcdef",
    keyring=b"public key",
    wifi=Wifi("home", "DE", "f" * 64),
)
# The script ends at the step with the number $1. Each command that changes the card counts as a step.
HARNESS = """
here=$PWD/edgekube boot=$PWD unit=no-such-unit steps=$1
step() { steps=$((steps - 1)); [ $steps != 0 ] || exit 9; }
sync() { step; }
mv() { step; command mv "$@"; }
rm() { step; command rm "$@"; }
shred() { step; command shred "$@"; }
command() { [ "$1" != -v ] && env "$@"; }
"""


def prepared(folder, system):
    boot = flash(folder, system)
    for step in card.plan_card(boot, SETTINGS, now=0).steps:
        step.apply()
    return boot


def finish(boot, stop_at=0):
    """Run the last step of the script, as a boot would, and return its exit code."""
    command = ["sh", "-euc", f"{functions_of(boot)}\n{HARNESS}\nfinish", "sh", str(stop_at)]
    return subprocess.run(command, cwd=boot, check=False).returncode


def secrets_in(folder):
    files = [file for file in folder.rglob("*") if file.is_file() and file.name != "first-boot.sh"]
    return {secret for secret in SECRETS for file in files if secret in file.read_bytes()}


@pytest.mark.parametrize("system", ["pi-os-12", "pi-os-13-imager", "ubuntu-24.04"])
def test_first_boot_overwrites_the_token_the_wifi_key_and_passwords(tmp_path, system):
    boot = prepared(tmp_path / "boot", system)
    assert len(secrets_in(boot)) >= 2
    # Hard links show what remains in the blocks of deleted files.
    shutil.copytree(boot, tmp_path / "blocks", copy_function=os.link)
    assert finish(boot) == 0
    assert secrets_in(tmp_path) == set()
    assert sorted(file.name for file in (boot / "edgekube").iterdir()) == ["first-boot.sh", "undo.json"]


def test_interrupted_erasure_leaves_valid_cloud_init_files_and_can_be_repeated(tmp_path):
    original = prepared(tmp_path / "original", "pi-os-13-imager")
    for stop_at in itertools.count(1):
        boot = shutil.copytree(original, tmp_path / str(stop_at))
        exit_code = finish(boot, stop_at)
        assert yaml.load((boot / "user-data").read_text())["hostname"] == "pi-03"
        assert yaml.load((boot / "network-config").read_text())["network"]
        # The installation must not be repeated with an erased token.
        assert (boot / "edgekube/installed").exists() or secrets_in(boot) in (SECRETS, set())
        if exit_code == 0:
            break
        assert (exit_code, finish(boot), secrets_in(boot)) == (9, 0, set())
    assert stop_at > 5
    assert yaml.load((boot / "network-config").read_text()) == {"network": {"config": "disabled"}}


def test_installation_receives_the_proxy_of_the_card(tmp_path):
    boot = prepared(tmp_path, "pi-os-12")
    stand_in = 'install() { :; }; edgekube() { echo "$@"; printenv https_proxy; exit; }'
    script = f"{functions_of(boot)}\n{stand_in}\nhere=$PWD/edgekube; . $here/first-boot.env; install_edgekube"
    arguments, proxy = subprocess.check_output(["sh", "-euc", script], cwd=boot, text=True).splitlines()
    assert "--server wss://example.com/nodes" in arguments
    assert proxy == "http://shop:proxy-secret@proxy:3128"
