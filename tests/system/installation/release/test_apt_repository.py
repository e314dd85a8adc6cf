"""Tests that booted Debian machines can install edgekube from the apt repository in dist/release."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from edgekube.install import bundle, signatures
from tests.support.machines.bundles import RELEASE, package_in
from tests.support.machines.images import Image, run
from tests.support.machines.nspawn import LAPTOP, Lan
from tools.lock import read_pins
from tools.release import repository

pytestmark = pytest.mark.timeout(1200)
URL = f"http://{LAPTOP}:8000"
INSTALL = f"sh /root/install-edgekube.sh {URL}"
SUITES = ("bookworm", "trixie")
ENABLED_UNITS = """
for scope in --system --global; do systemctl $scope --root=/ list-unit-files --state=enabled --no-legend; done
"""
RUNNING_UNITS = "systemctl list-units --no-legend --plain --state=active,failed --type=service,socket,timer"
UNWANTED = ("docker-registry", "edgekube", "etcd", "haproxy", "mosquitto", "netavark", "podman", "rpcbind")


def unwanted_units(machine):
    """Return the units of edgekube and its dependencies that are enabled, running or failed."""
    rows = machine.run(ENABLED_UNITS + RUNNING_UNITS).splitlines()
    return {row.split()[0] for row in rows if row.startswith(UNWANTED)}


def publish(served, tamper=None):
    """Reset the served directory to the real release, then let an attacker change it."""
    for file in served.iterdir():
        file.unlink()
    shutil.copytree(RELEASE, served, dirs_exist_ok=True, copy_function=shutil.copyfile)
    if tamper:
        tamper(served)


def change_package(served):
    """Change the owner in the package's first archive header.

    The package keeps its size, and dpkg would still accept it.
    """
    with package_in(served).open("r+b") as file:
        file.seek(36)
        file.write(b"1")
    run("dpkg-deb", "--contents", package_in(served))


def change_package_and_index(served):
    change_package(served)
    bundle.write_index(served)


def change_signed_text(served):
    before = bundle.digest_of(served / "Packages")
    change_package_and_index(served)
    signed = served / "InRelease"
    signed.write_text(signed.read_text().replace(before, bundle.digest_of(served / "Packages")))


def remove_signature(served):
    change_signed_text(served)
    text = (served / "InRelease").read_text().partition("\n\n")[2].partition("-----BEGIN")[0]
    (served / "Release").write_text(text)
    (served / "InRelease").unlink()


def sign_with_another_key(served):
    change_package(served)
    with repository.local_key(served.with_name("forger")) as fingerprint:
        repository.publish(served, fingerprint)


ATTACKS = {
    change_package: "Hash Sum mismatch",
    change_package_and_index: "Hash Sum mismatch",
    change_signed_text: "BADSIG|Message has been manipulated",
    remove_signature: "is not signed",
    sign_with_another_key: "NO_PUBKEY|Missing key",
}


def assert_refused(result, reason):
    assert result.returncode, result.stdout
    assert any(each in result.stdout + result.stderr for each in reason.split("|")), result.stderr


@pytest.fixture
def served(tmp_path):
    (tmp_path / "served").mkdir()
    publish(tmp_path / "served")
    return tmp_path / "served"


@pytest.fixture(params=SUITES)
def machine(request, served):
    """Yield a machine that has the real installer but none of edgekube's dependencies.

    The machine can reach the served release over HTTP.
    """
    with Lan(f"release{os.getpid()}") as lan:
        server = (sys.executable, "-m", "http.server", "--bind", LAPTOP, "--directory", served, 8000)
        with subprocess.Popen(lan.command(server), stderr=subprocess.DEVNULL) as process:
            try:
                booted = lan.create("board", Image(request.param), host=11)
                booted.put(RELEASE / repository.INSTALLER, "/root/install-edgekube.sh")
                booted.start()
                yield booted
            finally:
                process.terminate()


def test_release_files_are_signed_and_each_deb_package_has_a_bill_of_materials():
    bundle.verify(RELEASE, RELEASE / "edgekube.gpg")
    assert len(list(RELEASE.glob("*.whl"))) == 1
    locked = {f"pkg:pypi/{pin.name}@{pin.version}" for pin in read_pins(RELEASE / "requirements.txt")}
    for package in RELEASE.glob("*.deb"):
        components = json.loads(package.with_suffix(".cdx.json").read_text())["components"]
        from_pypi = {each["purl"] for each in components if each.get("purl", "").startswith("pkg:pypi/")}
        assert from_pypi <= locked
        names = {each["name"] for top in components for each in (top, *top.get("components", ()))}
        assert {"python3.11-minimal", "uvloop", "libuv", "openssl", "preact"} <= names
        files = run("dpkg-deb", "--contents", package)
        assert "/site-packages/uvloop/" in files
        for unused in ("prompt_toolkit", "pydantic", "pygments", "rich", "typer"):
            assert f"/site-packages/{unused}/" not in files


def test_install_script_rejects_a_tampered_apt_repository_and_accepts_the_genuine_one(machine, served):
    for tamper, reason in ATTACKS.items():
        publish(served, tamper)
        assert_refused(machine.attempt(INSTALL), reason)
        machine.run("test ! -e /usr/bin/edgekube && test ! -e /etc/apt/keyrings/edgekube.gpg")

    publish(served)
    machine.run(INSTALL)
    machine.run("edgekube version --client && command -v haproxy mosquitto podman")
    assert not unwanted_units(machine)
    # The preset also covers what users install later because an error message suggests it.
    machine.run("apt-get install -y --no-install-recommends etcd-server nfs-common")
    assert not unwanted_units(machine)
    machine.reboot()
    assert not unwanted_units(machine)

    # From now on apt itself verifies upgrades, and a forger's installer cannot replace the key by accident.
    reinstall = (
        "rm -rf /var/lib/apt/lists/*; apt-get clean; apt-get update --error-on=any && "
        "apt-get install --reinstall -y edgekube"
    )
    for tamper, reason in ATTACKS.items():
        publish(served, tamper)
        assert_refused(machine.attempt(reinstall), reason)
    machine.put(served / repository.INSTALLER, "/root/install-edgekube.sh")
    assert_refused(machine.attempt(INSTALL), ATTACKS[sign_with_another_key])

    # A machine that is not a node stays idle after an upgrade, and a node is restarted.
    publish(served)
    machine.run(reinstall)
    assert not unwanted_units(machine)
    machine.run("edgekube install server --wait 120s")
    machine.run("systemctl stop edgekube-server")
    machine.run(reinstall)
    machine.wait_until("systemctl is-active edgekube-server && edgekube get namespace default")


def test_installing_the_debian_package_leaves_an_existing_mosquitto_service_enabled(machine):
    machine.run("apt-get install -y --no-install-recommends mosquitto")
    assert unwanted_units(machine) == {"mosquitto.service"}
    machine.put(package_in(RELEASE), "/root/edgekube.deb")
    machine.run("apt-get install -y /root/edgekube.deb && command -v haproxy")
    machine.run("apt-get install -y --reinstall mosquitto haproxy podman")
    assert unwanted_units(machine) == {"mosquitto.service"}
    machine.run("systemctl is-enabled mosquitto && systemctl is-active mosquitto")


def test_offline_bundle_installer_verifies_the_release_signature(machine, tmp_path):
    folder = machine.path("/root/bundle")
    folder.mkdir()
    shutil.copy(package_in(RELEASE), folder)
    bundle.seal(folder)
    with repository.local_key(tmp_path / "owner") as fingerprint:
        signatures.sign(folder / bundle.CHECKSUMS, fingerprint)
        run("gpg", "--output", machine.path("/root/owner.gpg"), "--export", fingerprint)
    machine.put(RELEASE / "edgekube.gpg", "/root/other.gpg")
    assert_refused(machine.attempt("EDGEKUBE_KEYRING=other.gpg sh bundle/install.sh"), "no valid signature")
    assert machine.run("EDGEKUBE_KEYRING=owner.gpg sh bundle/install.sh").split()[-1] == "changed"
    assert not unwanted_units(machine)
