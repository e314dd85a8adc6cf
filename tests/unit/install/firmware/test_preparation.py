"""Tests `edgekube board prepare` on SD cards and on the files of a running board.

A simulated firmware loads the resulting boot files.
"""

import json
import re
import subprocess
import sys

import pytest

from edgekube.cli.main import run
from edgekube.install import bundle
from edgekube.install.firmware import card
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats import yaml
from tests.support.boards import firmware
from tests.support.boards.cards import contents, flash, write_files
from tests.support.paths import REPO_ROOT

TOKEN = f"edge1::{'a' * 64}::abcdef.0123456789abcdef"
KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5 it's $(me)"
# The test vector from IEEE 802.11i, H.4.2, for the passphrase "password" and the SSID "IEEE".
WIFI_KEY = "f42c6fc52df0ebef9ebb4b90b38a5f902e83fe1b135a70e23aed762e9710a12e"
KNOWN = [
    "pi-os-12",
    "pi-os-12-imager",
    "pi-os-13",
    "pi-os-13-imager",
    "ubuntu-24.04",
    "ubuntu-26.04",
    "debian",
]


@pytest.fixture
def prepare(capsys):
    def call(*args):
        assert run(["board", "prepare", *map(str, args), "-o", "json"]) == 0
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


@pytest.mark.parametrize("system", KNOWN)
def test_prepared_sd_card_enables_the_memory_cgroup_on_every_pi_model_and_can_be_reverted(
    tmp_path, prepare, flags, system
):
    boot = flash(tmp_path / "boot", system)
    flashed = contents(boot)
    before = firmware.load(boot)
    assert not before.has_memory_cgroup

    dry = prepare(boot, *flags, "--dry-run")
    assert contents(boot) == flashed
    assert re.search(r"^\+.*rootwait.* cgroup_enable=memory", dry["diff"], re.MULTILINE)
    assert prepare(boot, *flags)["steps"] == dry["steps"]
    for model in firmware.MODELS:
        loaded = firmware.load(boot, model)
        assert loaded.has_memory_cgroup
        assert {*before.cmdline.split(), "panic=10"} <= set(loaded.cmdline.split())
        assert loaded.kernel.name != "kernel_2712.img"
        assert ("dtparam", "i2c_arm=on") in loaded.config
        assert ("gpu_mem" in dict(loaded.config)) == (model != "pi5")
    assert not prepare(boot, *flags)["changed"]

    prepare(boot, "--name", "another", *flags[2:])
    printed = json.dumps([dry, prepare(boot, "--undo")])
    assert contents(boot) == flashed
    assert not any(secret in printed for secret in ("hunter2", TOKEN[-16:], WIFI_KEY))
    assert not prepare(boot, "--undo")["changed"]


@pytest.mark.parametrize(
    ("system", "files", "message"),
    [
        ("pi-os-11", {}, "Raspberry Pi OS 11 or older.*Flash Raspberry Pi OS 12"),
        ("ubuntu-22.04", {}, "Ubuntu 22.04 or older"),
        ("ubuntu-24.04", {"config.txt": "kernel=uboot_rpi_4.bin\n"}, "U-Boot"),
        ("pc", {}, "not the boot partition of a Raspberry Pi.*GRUB"),
        ("armbian", {}, "armbianEnv.txt"),
        ("pi-os-12", {"config.txt": "cmdline=gone.txt\n"}, "does not point to a kernel command line"),
        (
            "pi-os-12",
            {"config.txt": "cmdline=../outside\n", "../outside": "x"},
            "does not point to a kernel command line",
        ),
        ("pi-os-12", {"config.txt": "# BEGIN edgekube board prepare\nmine=1\n"}, "not a matching pair"),
        ("pi-os-12", {"cmdline.txt": "\nroot=/dev/sda2\n"}, "first line"),
        ("pi-os-12", {"cmdline.txt": "root=x systemd.run=/mine\n"}, "runs /mine"),
        ("pi-os-13", {"user-data": "#!/bin/sh\necho\n"}, "cannot be extended"),
        ("pi-os-13", {"user-data": "#cloud-config\nruncmd: x\n"}, "runcmd must be a list"),
        ("pi-os-13", {"network-config": "version: 1\n"}, "requires version 2"),
        ("pi-os-13", {"../token": "secret"}, "--token-file"),
        ("pi-os-13", {"../password": "short"}, "8 to 63"),
        ("pi-os-13", {"../bundle/edgekube_1_arm64.deb": "torn"}, "damaged"),
    ],
)
def test_board_prepare_rejects_unsupported_input_with_a_reason_and_changes_nothing(
    tmp_path, prepare, flags, system, files, message
):
    boot = write_files(flash(tmp_path / "boot", system), files)
    before = contents(tmp_path)
    with pytest.raises(EdgekubeError, match=message):
        prepare(boot, *flags)
    assert contents(tmp_path) == before


@pytest.mark.parametrize(
    "files",
    [
        {"cmdline.txt": "root=x cgroup_enable=memory cgroup_disable=memory\r\nsecond line\r\n"},
        {"cmdline.txt": 'root=x\tdyndbg="file a  +p" panic=0 -- single'},
        {"config.txt": "# caf\xe9\r\n[none]\r\ncmdline=unread.txt", "unread.txt": "x"},
        {"config.txt": "include more.txt\n", "more.txt": "[pi5]\ncmdline=five.txt\n", "five.txt": "root=y"},
        {"config.txt": "os_prefix=no-kernel/\n", "no-kernel/cmdline.txt": "root=y"},
    ],
)
def test_board_prepare_command_works_on_manually_edited_boot_files_and_can_be_undone(
    tmp_path, prepare, files
):
    boot = write_files(flash(tmp_path, "pi-os-13"), files)
    before = contents(boot)
    prepare(boot)
    loaded = [firmware.load(boot, model) for model in firmware.MODELS]
    assert all(each.has_memory_cgroup and each.kernel.name == "kernel8.img" for each in loaded)
    assert contents(boot).get("unread.txt") == before.get("unread.txt")
    assert not prepare(boot)["changed"]
    prepare(boot, "--undo")
    assert contents(boot) == before


def test_board_prepare_undo_keeps_later_changes_by_other_programs(tmp_path, prepare):
    boot = flash(tmp_path, "pi-os-13")
    prepare(boot)
    subprocess.run(["sed", "-i", "s/067e19d7/12345678/; s/ resize//", boot / "cmdline.txt"], check=True)
    subprocess.run(["sed", "-i", "$a arm_freq=900", boot / "config.txt"], check=True)
    prepare(boot, "--undo")
    loaded = firmware.load(boot, "pi5")
    assert loaded.cmdline.endswith("root=PARTUUID=12345678-02 rootfstype=ext4 fsck.repair=yes rootwait")
    assert (loaded.kernel.name, loaded.config[-1]) == ("kernel_2712.img", ("arm_freq", "900"))


def test_kernel_arguments_survive_the_raspberry_pi_imager_first_run_script(tmp_path, prepare):
    boot = flash(tmp_path, "pi-os-12-imager")
    prepare(boot)
    assert "first-boot.sh" in (boot / "firstrun.sh").read_text().splitlines()[1]
    subprocess.run(["sed", "-i", "s| systemd.run.*||g", boot / "cmdline.txt"], check=True)
    assert firmware.load(boot).has_memory_cgroup


def test_board_prepare_writes_cloud_init_files_join_token_and_install_bundle_for_first_boot(
    tmp_path, prepare, flags
):
    boot = flash(tmp_path / "boot", "pi-os-13-imager")
    prepare(boot, *flags)
    user_data, network = (yaml.load((boot / name).read_text()) for name in ("user-data", "network-config"))
    assert (user_data["hostname"], user_data["users"][0]["name"], len(user_data["runcmd"])) == (
        "pi-03",
        "pi",
        2,
    )
    assert network["network"]["ethernets"]["eth0"]["dhcp4"]
    assert network["network"]["wifis"]["wlan0"]["access-points"] == {"IEEE": {"password": WIFI_KEY}}
    assert network["network"]["wifis"]["wlan0"]["regulatory-domain"] == "NO"
    script = '. ./first-boot.env; echo "$SSH_KEYS"; cat token'
    assert (
        subprocess.check_output(["sh", "-c", script], cwd=boot / "edgekube", text=True) == f"{KEY}\n{TOKEN}\n"
    )
    bundle.verify(boot / "edgekube/bundle")
    assert (len(list(boot.rglob("*arm64*"))), list(boot.rglob("*armhf*"))) == (2, [])


@pytest.mark.root
def test_board_prepare_writes_nothing_if_the_install_bundle_does_not_fit_on_the_sd_card(tmp_path, flags):
    script = 'mount -t tmpfs -o size=512k card card; cp -r boot/* card; ! "$@" && diff -r boot card'
    flash(tmp_path / "boot", "pi-os-13")
    (tmp_path / "card").mkdir()
    command = [
        "unshare",
        "-m",
        "sh",
        "-ec",
        script,
        "sh",
        sys.executable,
        "-m",
        "edgekube.cli.main",
        "board",
        "prepare",
    ]
    result = subprocess.run(
        [*command, "card", *flags], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert "the partition has 0 MiB free" in result.stderr


def test_second_board_prepare_command_refuses_to_discard_settings_written_by_the_first_run(
    tmp_path, prepare, flags
):
    boot = flash(tmp_path / "boot", "pi-os-12")
    prepare(boot, *flags, "--role", "both")
    before = contents(boot)
    with pytest.raises(
        EdgekubeError, match="with --role, --server, --token-file, --ssh-key, --wifi, and these"
    ):
        prepare(boot, "--features", "spi")
    assert contents(boot) == before
    prepare(boot, "--undo")
    prepare(boot, "--features", "spi")
    assert prepare(boot, *flags)["changed"]


@pytest.mark.parametrize("args", ["--role agent", "--server auto", "--server https://192.168.1.10:6443"])
def test_board_prepare_requires_a_join_token_or_insecure_join(tmp_path, prepare, args):
    boot = flash(tmp_path / "boot", "pi-os-13")
    with pytest.raises(EdgekubeError, match="needs a join token"):
        prepare(boot, *args.split())
    assert prepare(boot, *args.split(), "--insecure-join")["changed"]


@pytest.mark.parametrize(
    ("args", "installer_arguments"),
    [([], ""), (["--insecure-join"], "agent --no-start --insecure-join")],
)
def test_prepared_sd_card_starts_an_agent_at_first_boot_only_if_configured_to(
    tmp_path, prepare, args, installer_arguments
):
    boot = flash(tmp_path / "boot", "pi-os-13")
    prepare(boot, *args)
    own = boot / "edgekube"
    write_files(own / "bundle", {"install.sh": 'echo "installer: $*"'})
    function = re.search(r"(?ms)^install_edgekube\(\).*?^}", (own / "first-boot.sh").read_text())[0]
    script = f'here=.; . ./first-boot.env; edgekube() {{ echo "$*"; }}\n{function}\ninstall_edgekube'
    calls = subprocess.check_output(["sh", "-euc", script], cwd=own, text=True).splitlines()
    assert calls[0] == f"installer: {installer_arguments}"
    assert ("install" in calls) == bool(installer_arguments)


def test_board_prepare_gives_each_inserted_sd_card_the_next_node_name_in_the_given_range(tmp_path):
    slot = flash(tmp_path / "bootfs", "pi-os-12")
    command = [sys.executable, "-m", "edgekube.cli.main", "board", "prepare", slot, "--name", "pi-{09..10}"]
    with subprocess.Popen(
        ["timeout", "100", *command], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
    ) as process:
        assert any(b"insert the SD card for pi-10" in line for line in process.stderr)
        first = slot.rename(tmp_path / "first")
        flash(tmp_path / "second", "pi-os-13").rename(slot)
        assert process.wait() == 0
    assert [card.name_on(first), card.name_on(slot)] == ["pi-09", "pi-10"]


def test_board_prepare_works_on_simulated_windows(tmp_path, flags):
    boot = flash(tmp_path / "boot", "pi-os-13")
    blocked_modules = "fcntl,pwd,grp,termios,resource,psutil,cryptography,aiohttp,pyroute2"
    command = [sys.executable, REPO_ROOT / "tests/support/simulated_platform.py", "win32", blocked_modules]
    lines = json.dumps([["board", "prepare", str(boot), *flags]])
    assert json.loads(subprocess.check_output(command, input=lines, text=True))[0][0] == 0
    assert firmware.load(boot).has_memory_cgroup


def board(root, system="pi-os-12", **watchdog):
    flash(root / ("boot" if system == "pc" else "boot/firmware"), system)
    files = {
        f"{folder}/kept": "" for folder in ("etc/systemd/system", "etc/sysctl.d", "etc/default", "var/lib")
    }
    files |= dict.fromkeys(["boot/cmdline.txt", "boot/config.txt"], "DO NOT EDIT THIS FILE\n")
    files |= {f"sys/class/watchdog/watchdog0/{name}": value for name, value in watchdog.items()}
    return write_files(root, files | {"proc/cmdline": "root=x"})


@pytest.mark.parametrize("system", ["pi-os-12", "ubuntu-26.04", "debian"])
def test_board_prepare_on_a_running_board_requires_a_reboot_and_can_be_undone(tmp_path, prepare, system):
    before = contents(board(tmp_path, system, max_timeout="15"))
    assert prepare("--root", tmp_path, "--features", "spi")["reboot_required"]
    loaded = firmware.load(tmp_path / "boot/firmware")
    assert loaded.has_memory_cgroup and "systemd.run" not in loaded.cmdline
    assert (tmp_path / "etc/default/raspi-extra-cmdline").exists() == (system == "debian")
    again = prepare("--root", tmp_path)
    assert (again["changed"], again["reboot_required"]) == (False, True)
    (tmp_path / "proc/cmdline").write_text(loaded.cmdline)
    assert not prepare("--root", tmp_path)["reboot_required"]
    prepare("--root", tmp_path, "--undo")
    assert contents(tmp_path) == before | {"proc/cmdline": loaded.cmdline.encode()}


def test_board_prepare_rejects_a_boot_folder_that_the_firmware_does_not_read(tmp_path, prepare):
    with pytest.raises(EdgekubeError, match=r"firmware boots from; specify .*/boot/firmware"):
        prepare(board(tmp_path) / "boot")


def test_board_prepare_on_a_pc_prints_a_note_about_grub(tmp_path, prepare):
    result = prepare("--root", board(tmp_path, "pc"), "--skip", "zram")
    assert "GRUB" in result["notes"][0] and not result["reboot_required"]
    assert "Storage=volatile" in result["diff"] and not re.search(r"zram|RuntimeWatchdog", result["diff"])


@pytest.mark.parametrize(
    ("model", "driver", "seconds"),
    [
        ("Raspberry Pi 4 Model B", {"max_timeout": "15"}, 15),
        ("Raspberry Pi 4 Model B", {"max_timeout": "0"}, 60),
        ("Raspberry Pi Zero 2 W", {"dev": "247:0"}, 15),
        ("Orange Pi 3", {"timeout": "16"}, 16),
        ("", {"max_timeout": "2046"}, 60),
    ],
)
def test_board_prepare_sets_a_watchdog_timeout_that_the_driver_supports(
    tmp_path, prepare, model, driver, seconds
):
    write_files(board(tmp_path, **driver), {"proc/device-tree/model": f"{model}\0"})
    assert f"+RuntimeWatchdogSec={seconds}\n" in prepare("--root", tmp_path, "--dry-run")["diff"]
