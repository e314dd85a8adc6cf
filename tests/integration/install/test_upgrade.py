"""Tests `upgrade.sh` with real apt and dpkg. `tests/system/fleet_updates` adds systemd and real packages."""

import fcntl
import hashlib
import itertools
import platform
import shutil
from functools import partial
from pathlib import Path

import pytest
from hypothesis import settings

from edgekube.cli.machine.host_change import UNCONFIRMED
from edgekube.host.service import upgrade_status
from edgekube.install import bundle, signatures, units
from edgekube.install.settings import Settings
from tests.support.disks import fill_disk
from tests.support.machines.images import run
from tests.support.paths import REPO_ROOT
from tests.support.upgrade_root import (
    BOOT_CHECK_LINK,
    PREFIX,
    RUN_ROLLBACK_UNIT,
    SCRIPT,
    STOPPED,
    UNITS,
    UpgradeRoot,
    build_package,
)
from tools.release.repository import local_key

pytestmark = pytest.mark.root
UNHEALTHY = "echo 'no camera'; false"
CONFIG = "etc/edgekube/config.yaml"
APT_KEYRING = "/etc/apt/keyrings/edgekube.gpg"
NMCLI = """
[ ! -e /mnt/network-manager-stopped ] || exit 8
case $* in
*FILENAME*) echo u:$(ls /run/NetworkManager/*/* 2>/dev/null) ;;
*autoconnect*) echo yes ;;
*permissions*) sed -n s/^permissions=//p /run/NetworkManager/*/* ;;
*--active) [ -e /mnt/inactive ] || echo u ;;
*GENERAL.DEVICES*) echo eth0 ;;
*"connection up"*) rm -f /mnt/inactive ;;
"device disconnect eth0") touch /mnt/inactive ;;
esac
"""
SYSTEMCTL_WITH_NETWORK_MANAGER = """
case $* in
"restart NetworkManager.service")
    if grep -q crash /run/NetworkManager/*/*; then
        touch /mnt/network-manager-stopped
        exit 1
    fi
    grep -q priority=-1 /run/NetworkManager/*/* || rm /mnt/inactive ;;
"start --no-block NetworkManager.service") rm -f /mnt/network-manager-stopped ;;
esac
"""
ADDED_LIBRARY = f"{PREFIX}/lib/site-packages/libcloud.py"


@pytest.fixture
def machine(simulated_disk, tmp_path):
    machine = UpgradeRoot(simulated_disk, tmp_path / "packages")
    machine.create(build_package(machine.packages, "1"))
    return machine


def outcome(machine):
    status = machine.status()
    return (status.state, status.old_version, status.new_version)


def test_healthy_version_is_kept_and_the_saved_package_installs_the_old_one_again(machine):
    old = machine.installation()
    output = machine.upgrade(build_package(machine.packages, "2"))
    assert outcome(machine) == ("succeeded", "1", "2"), output
    assert "edgekube install\nedgekube upgrade\n" in output
    assert machine.installation()["status"] == "install ok installed 2"
    assert not machine.path(upgrade_status.FOLDER / "work").exists()

    machine.upgrade(f"{upgrade_status.FOLDER}/previous.deb")
    assert outcome(machine) == ("succeeded", "2", "1")
    machine.boot()
    assert machine.installation() == old


@pytest.mark.parametrize(
    ("faults", "seconds", "reason"),
    [
        ({"postinst": "exit 7"}, 600, "error exit status 7"),
        ({"install": "sleep 600"}, 1, "The new version did not start: The time limit has expired."),
        ({"check": UNHEALTHY}, 600, "The new version did not become healthy: no camera"),
    ],
    ids=["postinst fails", "start hangs", "check fails"],
)
def test_faulty_version_is_rolled_back_with_the_reason(machine, faults, seconds, reason):
    machine.path(ADDED_LIBRARY).write_text("The owner has installed this library with pip.")
    old = machine.installation()
    output = machine.upgrade(build_package(machine.packages, "2", **faults), seconds=seconds)
    assert outcome(machine) == ("rolled-back", "1", "2"), output
    assert reason in machine.status().reason
    assert machine.installation() == old
    assert "systemctl restart --no-block edgekube-agent.service" in output


def test_rollback_keeps_the_hold_on_the_package(machine):
    machine.run("apt-mark hold edgekube")
    machine.upgrade(build_package(machine.packages, "2", check=UNHEALTHY))
    assert outcome(machine) == ("rolled-back", "1", "2")
    assert machine.installation()["status"] == "hold ok installed 1"


def test_rollback_at_boot_keeps_a_hold_that_was_set_after_the_upgrade(machine):
    machine.upgrade(build_package(machine.packages, "2"))
    machine.run("apt-mark hold edgekube")
    set_gate(machine, "exit 1")
    machine.boot()
    assert machine.installation()["status"] == "hold ok installed 1"


def test_rollback_restores_the_set_of_enabled_services(machine):
    wants = f"/{UNITS}/multi-user.target.wants"
    machine.run(f"mkdir {wants}; ln -s /{UNITS}/edgekube-agent.service {wants}")
    old = machine.installation()
    header = units.render(Settings("agent", {}), ["edgekube"])["edgekube-agent.service"].splitlines()[0]
    install = f"""
        rm {wants}/edgekube-agent.service
        echo '{header}' > /{UNITS}/edgekube-new.service
        ln -s /{UNITS}/edgekube-new.service {wants}
        echo unrelated > /{UNITS}/edgekube-owner.service"""
    output = machine.upgrade(build_package(machine.packages, "2", install=install, check=UNHEALTHY))
    assert machine.installation() == old | {f"root/{UNITS}/edgekube-owner.service": "unrelated\n"}
    assert "systemctl stop --no-block edgekube-new.service" in output


@pytest.mark.extended
def test_version_that_fills_the_disk_is_rolled_back(machine):
    old = machine.installation()
    # A large file leaves little space, so that the new version fills the disk quickly.
    fill_disk(machine.path("var/filler"))
    with machine.path("var/filler").open("r+b") as filler:
        filler.truncate(machine.path("var/filler").stat().st_size - (1 << 20))
        package = build_package(
            machine.packages, "2", check="yes > /var/more; sync -f /var; yes >> /var/more"
        )
        assert "error: the upgrade needs 7 MiB of free space" in machine.upgrade(package)
        filler.truncate(machine.path("var/filler").stat().st_size - (8 << 20))
    output = machine.upgrade(package)
    assert outcome(machine) == ("rolled-back", "1", "2"), output
    assert "did not become healthy" in machine.status().reason
    assert machine.installation() == old


@pytest.mark.extended
def test_bundle_is_installed_with_a_new_dependency_only_if_its_checksums_match(machine, tmp_path):
    name = Path(build_package(machine.packages, "2", depends="tool")).name
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    repository = machine.packages / f"debs/{release}-{Path(name).stem.rpartition('_')[2]}"
    control = "Package: tool\nVersion: 1\nArchitecture: all\nMaintainer: tests\nDescription: a dependency\n"
    for folder in (repository, tmp_path / "tool/DEBIAN"):
        folder.mkdir(parents=True)
    (tmp_path / "tool/DEBIAN/control").write_text(control)
    run("dpkg-deb", "--build", tmp_path / "tool", repository / "tool.deb")
    content = (repository / "tool.deb").read_bytes()
    fields = f"Filename: ./tool.deb\nSize: {len(content)}\nSHA256: {hashlib.sha256(content).hexdigest()}\n"
    (repository / "Packages").write_text(control + fields)
    shutil.copy(REPO_ROOT / "edgekube/install/install.sh", machine.packages)
    sums = machine.packages / "SHA256SUMS"
    sums.write_text(f"{'0' * 64}  {name}\n")
    machine.upgrade("/mnt")
    assert outcome(machine) == ("rolled-back", "1", "2")
    assert "the bundle is damaged" in machine.status().reason

    sums.write_text(f"{hashlib.sha256((machine.packages / name).read_bytes()).hexdigest()}  {name}\n")
    output = machine.upgrade("/mnt")
    assert outcome(machine) == ("succeeded", "1", "2"), output
    assert "Setting up tool (1)" in output

    machine.run(f"dpkg --install {upgrade_status.FOLDER}/previous.deb && dpkg --purge tool")
    for result in ("changed", "unchanged"):
        assert result in machine.run("sh /mnt/install.sh --dependencies").splitlines()
    assert machine.run("dpkg-query --show edgekube tool").split() == ["edgekube", "1", "tool", "1"]


def build_signed(machine, key_home):
    """Build version 2 in /mnt/real, sign it with the new key /mnt/key, and return the package's file name."""
    real = machine.packages / "real"
    name = Path(build_package(real, "2")).name
    bundle.seal(real)
    with local_key(key_home) as fingerprint:
        signatures.sign(real / "SHA256SUMS", fingerprint)
        run("gpg", "--output", machine.packages / "key", "--export", fingerprint)
    return name


@pytest.mark.parametrize("is_bundle", [True, False])
def test_installed_version_verifies_the_source_and_remembers_the_key(machine, tmp_path_factory, is_bundle):
    real = machine.packages / "real"
    forged = machine.packages / "forged"
    name = build_signed(machine, tmp_path_factory.mktemp("key"))
    shutil.copytree(real, forged)
    if is_bundle:
        (forged / "install.sh").write_text("true")
    else:
        build_package(forged, "2", postinst="echo forged")

    def start(folder, variable="EDGEKUBE_KEYRING=/mnt/key", *, file="" if is_bundle else name):
        source = f"/mnt/{folder.name}/{file}"
        return machine.run(f"{variable} sh /{SCRIPT} start {source} 600 || exit 0; {RUN_ROLLBACK_UNIT}")

    required = "EDGEKUBE_REQUIRE_SIGNATURE=1"
    assert "trusts no signing key" in start(real, f"{required} EDGEKUBE_KEYRING=/mnt/key")
    assert "does not match" in start(forged)
    bundle.write_checksums(forged)
    assert "no valid signature" in start(forged)
    assert "is not a package of edgekube" in start(real, file="install.sh")
    assert not any(machine.path(upgrade_status.FOLDER).iterdir())
    # The key's file disappears after the verification, as if it were on a USB stick.
    shutil.copy(machine.packages / "key", machine.path("etc/key"))
    wrapper = machine.path("usr/local/sbin/dpkg-deb")
    wrapper.write_text('#!/bin/sh\nrm -f /etc/key\nexec /usr/bin/dpkg-deb "$@"\n')
    wrapper.chmod(0o755)
    source = f"/mnt/real/{'' if is_bundle else name}"
    output = machine.change(f"start {source} 600", variables="EDGEKUBE_KEYRING=/etc/key")
    assert not machine.path("etc/key").exists()
    assert outcome(machine) == ("succeeded", "1", "2"), output
    (forged / "SHA256SUMS.sig").unlink()
    assert "no valid signature" in start(forged, "")
    assert "no valid signature" in start(forged, required)
    assert "error" not in start(real, required)

    # A machine that was installed from a release has only the key of the apt repository.
    machine.run(f"mkdir -p /etc/apt/keyrings; mv {upgrade_status.FOLDER}/keyring.gpg {APT_KEYRING}")
    assert "no valid signature" in start(forged, "")
    assert "no valid signature" in start(forged, required)
    assert "error" not in start(real, required)
    assert "error" not in start(real)
    machine.run(f": > {APT_KEYRING}")
    assert "no valid signature" in start(real, required)


def test_signing_key_is_replaced_only_by_an_upgrade_that_succeeds(machine, tmp_path_factory):
    start = f"start /mnt/real/{build_signed(machine, tmp_path_factory.mktemp('key'))} 600"
    upgrade = partial(machine.change, start, variables="EDGEKUBE_KEYRING=/mnt/key")
    trusted = machine.path(upgrade_status.FOLDER / "keyring.gpg")
    set_gate(machine, "exit 1")
    upgrade()
    assert machine.status().state == "rolled-back"
    assert not trusted.exists()
    assert "has not kept the new signing key" in machine.status().reason

    trusted.write_text("old key")
    set_gate(machine, "")
    assert upgrade(stop_at="edgekube upgrade").endswith(STOPPED)
    machine.boot()
    assert machine.status().was_interrupted
    assert trusted.read_bytes() == b"old key"

    # The power fails after the success was recorded, and before the key is in place.
    kept = upgrade_status.FOLDER / "keyring.gpg"
    assert upgrade(stop_at=f"mv {kept}~ {kept}").endswith(STOPPED)
    assert machine.status().state == "succeeded"
    # The owner may rely on that success, so a rollback at boot must not trust the old key again.
    set_gate(machine, "exit 1")
    machine.boot()
    assert outcome(machine) == ("rolled-back", "1", "2")
    assert trusted.read_bytes() == (machine.packages / "key").read_bytes()
    assert "keeps the new signing key" in machine.status().reason


def test_upgrade_does_not_start_with_a_damaged_package_or_during_another_upgrade(machine):
    package = build_package(machine.packages, "2")
    (machine.packages / "cut.deb").write_bytes((machine.packages / Path(package).name).read_bytes()[:20000])
    assert "error: /mnt/cut.deb is damaged" in machine.upgrade("/mnt/cut.deb")
    assert machine.status() is None

    machine.run(f"sh /{SCRIPT} start {package} 600")
    assert outcome(machine) == ("preparing", "1", "2")
    assert "error: another change is in progress" in machine.upgrade(package)


@pytest.mark.extended
def test_upgrade_ends_without_a_rollback_while_another_program_holds_the_dpkg_lock(machine):
    old = machine.installation()
    package = build_package(machine.packages, "2")
    apt = machine.path("usr/local/sbin/apt-get")
    apt.write_text('#!/bin/sh\nexec /usr/bin/apt-get "$@" -oDPkg::Lock::Timeout=1\n')
    apt.chmod(0o755)
    with machine.path("var/lib/dpkg/lock-frontend").open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        output = machine.upgrade(package)
    assert outcome(machine) == ("failed", "1", "2"), output
    assert "dpkg frontend lock" in machine.status().reason
    assert "systemctl restart" not in output
    assert machine.installation() == old

    machine.upgrade(package)
    assert outcome(machine) == ("succeeded", "1", "2")


@pytest.mark.extended
def test_upgrade_starts_although_its_session_ends_after_the_rollback_was_enabled(machine):
    machine.add_program("ln", '/usr/bin/ln "$@"; [ "$1" != -s ] || kill -HUP $PPID')
    output = machine.upgrade(build_package(machine.packages, "2"))
    assert outcome(machine) == ("succeeded", "1", "2"), output


def change_settings(machine, value, **options):
    (machine.packages / "config.yaml").write_text(f"key: {value}")
    return machine.change(
        "start-settings /mnt/config.yaml 600", variables=f"EDGEKUBE_CHANGE_ID={value}", **options
    )


def set_gate(machine, script):
    machine.path("etc/gate").write_text(script)
    machine.disk.sync()


def test_settings_are_rolled_back_after_a_failure_or_a_power_cut(machine):
    old = machine.installation()
    set_gate(machine, f"! grep wrong /{CONFIG} || exit 1")
    change_settings(machine, "wrong")
    status = machine.status()
    assert (status.state, status.kind, status.change_id) == ("rolled-back", "settings", "wrong")
    assert not status.was_interrupted
    assert machine.installation() == old

    change_settings(machine, "right", stop_at="edgekube upgrade")
    machine.boot()
    assert machine.status().was_interrupted
    assert machine.installation() == old
    change_settings(machine, "right")
    assert machine.path(CONFIG).read_text() == "key: right"


def test_only_a_conclusive_failure_at_boot_undoes_a_change_and_only_until_a_good_boot(machine):
    change_settings(machine, "a")
    change_settings(machine, "b")
    set_gate(machine, "exit 4")
    assert machine.boot(stop_at="edgekube upgrade").endswith(STOPPED)
    machine.boot()
    assert machine.status().state == "succeeded"

    set_gate(machine, f"! grep b /{CONFIG} || exit 1")
    machine.boot()
    assert (machine.status().state, machine.status().change_id) == ("rolled-back", "b")
    assert machine.path(BOOT_CHECK_LINK).is_symlink()
    machine.boot()
    set_gate(machine, "exit 1")
    machine.boot()
    assert machine.path(CONFIG).read_text() == "key: a"


def test_version_that_crashes_after_its_trial_is_undone_unless_the_disk_is_full(machine):
    old = machine.installation()
    machine.upgrade(build_package(machine.packages, "2"))
    start_agent = f"$(sed -n 's/^ExecStart=//p' /{UNITS}/edgekube-agent.service.wants/*)"
    assert "edgekube upgrade" in machine.run(start_agent)
    assert machine.status().state == "succeeded"

    set_gate(machine, "exit 1")
    machine.add_program("df", "echo 2047")  # The package needs 2048 KiB.
    assert "of free space" in machine.run(f"! {start_agent}")
    assert machine.status().state == "succeeded"
    assert not machine.path(upgrade_status.ROLLBACK_LINK).is_symlink()

    machine.path("usr/local/sbin/df").unlink()
    output = machine.run(f"{start_agent}; {RUN_ROLLBACK_UNIT}")
    assert outcome(machine) == ("rolled-back", "1", "2"), output
    assert "after a restart" in machine.status().reason
    assert "signing key" not in machine.status().reason
    assert machine.installation() == old


@pytest.mark.extended
def test_version_that_fails_at_boot_is_undone_despite_other_changes_before_that_boot(machine):
    old = machine.installation()
    change_settings(machine, "a")
    machine.upgrade(build_package(machine.packages, "2"))
    change_settings(machine, "b")
    set_gate(machine, f"! grep 2 /{PREFIX}/BUILD || exit 1")
    output = machine.boot()
    assert outcome(machine) == ("rolled-back", "1", "2"), output
    assert machine.installation() == old


@pytest.mark.parametrize(
    "command", [f"echo own: edit > /{CONFIG}", "dpkg --install /mnt/edgekube_2_*.deb"], ids=["edit", "apt"]
)
def test_change_by_the_owner_is_never_overwritten(machine, command):
    build_package(machine.packages, "2")
    machine.change(f"start {build_package(machine.packages, '3')} 600", variables="EDGEKUBE_CHANGE_ID=b")
    change_settings(machine, "a")
    machine.run(command)
    expected = machine.path(CONFIG).read_text()
    set_gate(machine, "exit 1")
    machine.boot()
    if command.startswith("dpkg"):
        assert "was changed after b" in machine.change("start-undo b 600")
    assert machine.path(CONFIG).read_text() == expected


def test_undo_installs_the_previous_package_without_a_signature(machine):
    machine.change(f"start {build_package(machine.packages, '2')} 600", variables="EDGEKUBE_CHANGE_ID=b")
    assert "not the last successful change" in machine.change("start-undo a 600")
    output = machine.change("start-undo b 600", variables="EDGEKUBE_REQUIRE_SIGNATURE=1")
    assert outcome(machine) == ("succeeded", "2", "1"), output
    assert machine.installation()["status"] == "install ok installed 1"


@pytest.mark.extended
def test_undo_reverses_only_the_last_successful_package(machine):
    machine.change(f"start {build_package(machine.packages, '2')} 600", variables="EDGEKUBE_CHANGE_ID=c")
    machine.boot()
    machine.upgrade(build_package(machine.packages, "3", check=UNHEALTHY))
    change_settings(machine, "d")
    assert "not the last successful change" in machine.change("start-undo a 600")
    machine.change("start-undo c 600", variables="EDGEKUBE_REQUIRE_SIGNATURE=1")
    assert machine.path(CONFIG).read_text() == "key: d"
    assert outcome(machine) == ("succeeded", "2", "1")


def test_change_that_needs_a_confirmation_is_rolled_back_without_it(machine):
    old = machine.path(CONFIG).read_text()
    (machine.packages / "new.yaml").write_text("key: new")
    start = f"EDGEKUBE_REQUIRE_CONFIRMATION=1 sh /{SCRIPT} start-settings /mnt/new.yaml"
    machine.add_program("timeout", 'case $* in *unconfirmed*) exec /usr/bin/timeout 0.1 sh -c "$4"; esac')
    machine.run(f"{start} 600; sh /run/upgrade-command; {RUN_ROLLBACK_UNIT}")
    assert "could not undo the change" in machine.status().reason
    assert machine.path(CONFIG).read_text() == old

    machine.path("usr/local/sbin/timeout").unlink()
    confirm = f"until rm {UNCONFIRMED} 2>/dev/null; do sleep 0.2; done"
    machine.run(f"{start} 600; {confirm} & sh /run/upgrade-command; {RUN_ROLLBACK_UNIT}")
    assert machine.status().state == "succeeded"


def test_profile_is_saved_only_after_the_gate_and_its_key_is_never_printed(machine):
    file = machine.packages / "wifi.nmconnection"
    saved = machine.path("etc/NetworkManager/system-connections") / file.name
    start = f"start-network /mnt/{file.name} 600"
    file.write_text("[connection]\npsk hunter2\n")
    assert "needs NetworkManager" in machine.change(start)
    machine.path("proc/sys/kernel/random/uuid").write_text("u\n")
    machine.add_program("nmcli", NMCLI)
    machine.add_program("systemctl", SYSTEMCTL_WITH_NETWORK_MANAGER)
    machine.add_program("sleep", "")
    machine.path(f"{UNITS}/edgekube-server.service").touch()
    assert "a server reaches itself" in machine.change(start)
    machine.path(f"{UNITS}/edgekube-server.service").unlink()
    output = machine.change(start)
    assert "is not a NetworkManager keyfile" in output

    file.write_text("[connection]\npermissions=user:pi\n")
    assert "restricted to a user" in machine.change(start)

    file.write_text("[connection]\nautoconnect-priority=-1\n")
    assert "would not be active after a boot" in machine.change(start.replace("600", "1"))
    assert not saved.exists()

    file.write_text("[connection]\nid=crash\n")
    machine.change(start)
    assert not saved.exists()
    assert not (machine.packages / "network-manager-stopped").exists()

    file.write_text("[connection]\npsk=hunter2\n")
    set_gate(machine, "grep -rl psk /etc/NetworkManager /run/NetworkManager 2>/dev/null; exit 1")
    output += machine.change(start)
    assert "healthy: /run/NetworkManager" in machine.status().reason
    assert not saved.exists()
    set_gate(machine, "")
    output += machine.change(start)
    assert "psk=hunter2" in saved.read_text()
    assert saved.stat().st_mode & 0o777 == 0o600
    assert "hunter2" not in output


@pytest.mark.extended
def test_updates_succeed_only_with_a_mirror_and_a_healthy_machine(machine):
    sources = machine.path("etc/apt/sources.list")
    machine.add_program("unattended-upgrade", "")
    machine.path(f"{PREFIX}/bin").mkdir()
    machine.path(f"{PREFIX}/bin/python3").symlink_to("/usr/bin/true")
    change_settings(machine, "a")
    machine.path("etc/apt/apt.conf.d/retries").write_text('Acquire::Retries "0";')
    sources.write_text("deb http://127.0.0.1:1/ stable main")
    machine.change("start-updates 600")
    assert "127.0.0.1:1" in machine.status().reason
    sources.write_text("deb http://127.0.0.1:1/ stable main\ndeb [trusted=yes] copy:/mnt ./")
    index = b"Package: a\nVersion: 1\nArchitecture: all\n"
    (machine.packages / "Packages").write_bytes(index)
    release = machine.packages / "Release"
    release.write_text(
        f"Origin: Debian\nSHA256:\n {hashlib.sha256(index).hexdigest()} {len(index)} Packages\n"
    )
    machine.change("start-updates 600")
    assert machine.status().state == "succeeded", "only a vendor's source is unreachable"
    release.unlink()
    (machine.packages / "Packages").unlink()
    machine.change("start-updates 600")
    assert "could not be downloaded" in machine.status().reason
    sources.write_text("")
    set_gate(machine, "exit 1")
    machine.change("start-updates 600")
    machine.boot()
    assert machine.status().state == "rolled-back"
    _, problem = upgrade_status.find_rollbacks(machine.path("/"))
    assert problem.reason == "SecurityUpdatesFailed"
    assert "has failed. The updates are installed, but" in problem.message

    set_gate(machine, "")
    machine.add_program("unattended-upgrade", "touch /run/reboot-required")
    assert "systemctl reboot" not in machine.change("start-updates 600")
    assert not list(upgrade_status.find_rollbacks(machine.path("/")))
    machine.change("start-reboot 600", stop_at="systemctl reboot")
    assert machine.status().state == "rebooting"
    assert "edgekube upgrade" in machine.boot()
    assert machine.status().state == "succeeded"


def test_failed_source_stops_updates_unless_it_is_known_to_belong_to_a_vendor(machine):
    machine.path(upgrade_status.FOLDER / "work").mkdir(parents=True)
    machine.path(f"{PREFIX}/bin").mkdir()
    machine.path(f"{PREFIX}/bin/python3").symlink_to("/usr/bin/true")
    machine.path("etc/apt/apt.conf.d/retries").write_text('Acquire::Retries "0";')
    sources = "deb http://127.0.0.1:1/ stable main\ndeb [trusted=yes] copy:/mnt ./"
    machine.path("etc/apt/sources.list").write_text(sources)
    download = f"sh /{SCRIPT} download_lists"
    assert "127.0.0.1:1" in machine.run(f"! {download}"), "no origin is known yet"

    index = b"Package: a\nVersion: 1\nArchitecture: all\n"
    release = f"Origin: Debian\nSHA256:\n {hashlib.sha256(index).hexdigest()} {len(index)} Packages\n"
    (machine.packages / "Packages").write_bytes(index)
    (machine.packages / "Release").write_text(release)
    assert "E: The repository 'http://127.0.0.1:1" in machine.run(download)
    assert "Failed to stat" in machine.run(f"rm /mnt/Packages /mnt/Release; ! {download}")


@pytest.mark.extended
@pytest.mark.fuzz
def test_power_cut_at_any_step_of_a_rollback_at_boot_does_not_prevent_it(machine):
    old = machine.installation()
    for checkpoint in [14] if settings().derandomize else range(1, 200):
        set_gate(machine, "")
        change_settings(machine, "a")
        change_settings(machine, "b")
        set_gate(machine, "exit 1")
        output = machine.boot(stop_at=checkpoint)
        machine.boot()
        assert machine.status().state == "rolled-back", checkpoint
        assert machine.installation() == old, checkpoint
        if not output.endswith(STOPPED):
            break


@pytest.mark.fuzz
@pytest.mark.parametrize(
    ("check", "sample"),
    [("", "postrm upgrade"), (UNHEALTHY, "edgekube upgrade")],
    ids=["healthy", "unhealthy"],
)
def test_power_cut_at_any_step_leaves_one_complete_version(machine, check, sample):
    """`make test` cuts the power at one checkpoint, and the `fuzz` suite cuts it at all of them."""
    old = machine.installation()
    old_package = f"/mnt/{next(machine.packages.glob('*.deb')).name}"
    package = build_package(machine.packages, "2", check=check)
    states = set()
    for number, checkpoint in enumerate([sample] if settings().derandomize else itertools.count(1)):
        if number:
            machine.create(old_package)
        output = machine.upgrade(package, stop_at=checkpoint)
        if not output.endswith(STOPPED):
            break
        # The power fails again while the rollback runs. Its fifth checkpoint is inside dpkg.
        output += machine.boot(stop_at=1 + (number + 4) % 14)
        output += machine.boot()
        status = machine.status()
        state = status.state if status else "not started"
        states.add(state)
        found = machine.installation()
        if state == "succeeded":
            assert not check
            assert found["status"] == "install ok installed 2", (checkpoint, output)
            assert found["root/etc/edgekube/config.yaml"] == "2\n"
        else:
            # A unit file that was never enabled has no effect.
            if state == "not started":
                found.pop("root/etc/systemd/system/edgekube-rollback.service", None)
            assert state in {"not started", "failed", "rolled-back"}, (checkpoint, output)
            assert found == old, (checkpoint, output)
        if state in {"failed", "rolled-back"}:
            assert "lost power" in status.reason or "no camera" in status.reason
    assert "rolled-back" in states
