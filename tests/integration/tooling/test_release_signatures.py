"""Tests that a release or bundle is accepted only if the expected key signed every file.

The tests run the real GnuPG.
"""

import os
import subprocess

import pytest

from edgekube.cli.main import run
from edgekube.install import bundle, signatures
from edgekube.install.steps import ProvisionError
from tests.support.boards.cards import flash, functions_of
from tools.release import repository

PACKAGE = "edgekube_1_all.deb"


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    """Return the GnuPG home directories of the publisher and of a forger."""
    return {name: tmp_path_factory.mktemp(name) for name in ("publisher", "forger")}


def signed_bundle(folder, home, *, package=PACKAGE):
    folder.mkdir()
    (folder / package).write_text(folder.name)
    bundle.seal(folder)
    keyring = folder.with_suffix(".gpg")
    with repository.local_key(home) as fingerprint:
        signatures.sign(folder / "SHA256SUMS", fingerprint)
        subprocess.run(["gpg", "--output", keyring, "--export", fingerprint], check=True)
    return keyring


def replace_package(folder):
    (folder / PACKAGE).write_text("forged")


def replace_package_and_checksums(folder):
    replace_package(folder)
    bundle.seal(folder)


def remove_signature(folder):
    (folder / "SHA256SUMS.sig").unlink()


def add_file(folder):
    (folder / "image.tar").touch()


def add_file_with_two_signed_names(folder):
    (folder / f"{PACKAGE}\ninstall.sh").touch()


def add_linked_directory(folder):
    (folder.parent / "outside").mkdir()
    (folder.parent / "outside/image.tar").touch()
    (folder / "images").symlink_to(folder.parent / "outside")


def run_installer(folder, keyring):
    environment = os.environ | {"EDGEKUBE_KEYRING": str(keyring)}
    command = ["unshare", "--map-root-user", "sh", folder / "install.sh"]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False).stderr


@pytest.mark.parametrize(
    ("tamper", "reason"),
    [
        (replace_package, "is damaged|does not match"),
        (replace_package_and_checksums, "no valid signature"),
        (remove_signature, "not signed|no valid signature"),
        (add_file, "not signed"),
        (add_file_with_two_signed_names, "not signed"),
        (add_linked_directory, "not signed"),
    ],
)
def test_tampered_install_bundle_is_refused(tmp_path, keys, tamper, reason):
    folder = tmp_path / "bundle"
    keyring = signed_bundle(folder, keys["publisher"])
    bundle.verify(folder, keyring)
    # The installer looks for a package only after it has verified the bundle.
    assert "has no package for" in run_installer(folder, keyring)
    tamper(folder)
    with pytest.raises(ProvisionError, match=reason):
        bundle.verify(folder, keyring)
    assert any(each in run_installer(folder, keyring) for each in reason.split("|"))


def test_install_bundle_signed_with_an_untrusted_key_is_refused(tmp_path, keys):
    trusted = signed_bundle(tmp_path / "real", keys["publisher"])
    forged = signed_bundle(tmp_path / "forged", keys["forger"])
    bundle.verify(tmp_path / "forged", forged)
    with pytest.raises(ProvisionError, match="no valid signature"):
        bundle.verify(tmp_path / "forged", trusted)
    assert "no valid signature" in run_installer(tmp_path / "forged", trusted)
    assert "EDGEKUBE_KEYRING=" in run_installer(tmp_path / "real", "")


def test_install_bundle_is_not_built_from_a_tampered_release(tmp_path, keys):
    folder = tmp_path / "release"
    keyring = signed_bundle(folder, keys["publisher"])
    bundle.copy_package(folder / PACKAGE, tmp_path / "copy", keyring=keyring)
    replace_package(folder)
    with pytest.raises(ProvisionError, match="does not match the signed"):
        run(
            [
                "admin",
                "bundle",
                f"--package={folder / PACKAGE}",
                f"--keyring={keyring}",
                f"--output={tmp_path}/new",
            ]
        )


def test_card_gets_only_the_installer_that_the_key_has_signed(tmp_path, keys, monkeypatch):
    folder = tmp_path / "bundle"
    keyring = signed_bundle(folder, keys["publisher"])
    monkeypatch.setenv("EDGEKUBE_KEYRING", str(keyring))
    verified = bundle.verify(folder, keyring)
    (folder / "install.sh").write_text("forged")
    bundle.write_checksums(folder)
    boot = flash(tmp_path / "boot", "pi-os-13-imager")
    with pytest.raises(ProvisionError, match="no valid signature"):
        run(["node", "prepare", str(boot), "--name=pi", f"--bundle={folder}"])
    with pytest.raises(ProvisionError, match="has changed"):
        verified.read("install.sh")
    assert verified.read(PACKAGE) == b"bundle"


def test_first_boot_installs_the_keys_that_verified_the_bundle(tmp_path, keys, monkeypatch, capsys):
    keyring = signed_bundle(tmp_path / "bundle", keys["publisher"], package="edgekube_1_arm64.deb")
    boot = flash(tmp_path / "boot", "pi-os-13-imager")
    prepare = ["node", "prepare", str(boot), "--name=pi", f"--bundle={tmp_path}/bundle"]
    run(prepare)
    assert "will refuse `edgekube node upgrade`" in "".join(capsys.readouterr())

    monkeypatch.setenv("EDGEKUBE_KEYRING", str(keyring))
    run(prepare)
    assert "will refuse" not in "".join(capsys.readouterr())
    # The stand-in ends the script before it can change this machine.
    stand_ins = 'install() { cat "$4"; printf %s "$5"; exit; }; sh() { exit; }'
    script = f"{functions_of(boot)}\n{stand_ins}\nhere={boot}/edgekube ROLE=; install_edgekube"
    installed = subprocess.check_output(["sh", "-euc", script])
    assert installed == keyring.read_bytes() + b"/var/lib/edgekube-upgrade/keyring.gpg"

    monkeypatch.delenv("EDGEKUBE_KEYRING")
    with pytest.raises(ProvisionError, match="was prepared with EDGEKUBE_KEYRING"):
        run(prepare)
