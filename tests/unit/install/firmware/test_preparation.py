"""Tests `edgekube node prepare` on SD cards and on the files of a running board.

A simulated firmware loads the resulting boot files.
"""

import json
import re

import pytest

from edgekube.lib.errors import EdgekubeError
from tests.support.boards import firmware
from tests.support.boards.cards import contents, flash, write_files
from tests.support.boards.preparation import TOKEN, WIFI_KEY, flags, prepare

__all__ = ["flags", "prepare"]
KNOWN = [
    "pi-os-12",
    "pi-os-12-imager",
    "pi-os-13",
    "pi-os-13-imager",
    "ubuntu-24.04",
    "ubuntu-26.04",
    "debian",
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
        ("pi-os-12", {"config.txt": "# BEGIN edgekube node prepare\nmine=1\n"}, "not a matching pair"),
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


def test_card_accepts_a_proxy_only_for_an_agent_with_a_websocket_url(tmp_path, prepare, flags):
    boot = flash(tmp_path / "boot", "pi-os-13")
    (tmp_path / "proxy").write_text("http://shop:hunter2@proxy:3128\n")
    proxy = f"--proxy-file={tmp_path}/proxy"
    server = "--server=wss://example.com/nodes"
    assert "hunter2" not in str(prepare(boot, *flags, server, proxy))
    assert (boot / "edgekube/proxy").read_text() == "http://shop:hunter2@proxy:3128"
    for args, message in (
        ([proxy], "needs --server wss"),
        ([server], "was prepared with --proxy-file"),
        ([server, proxy, "--role=both"], "only an agent"),
    ):
        with pytest.raises(EdgekubeError, match=message):
            prepare(boot, *flags, *args)


def board(root, system="pi-os-12", **watchdog):
    flash(root / ("boot" if system == "pc" else "boot/firmware"), system)
    folders = ("etc/systemd/system", "etc/sysctl.d", "etc/default", "etc/NetworkManager/conf.d", "var/lib")
    files = {f"{folder}/kept": "" for folder in folders}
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


@pytest.mark.parametrize("system", ["pi-os-12", "pi-os-12-imager", "pi-os-13", "pi-os-13-imager"])
def test_cards_and_running_boards_get_the_same_wifi_defaults(tmp_path, prepare, flags, system):
    boot = flash(tmp_path / "card", system)
    prepare(boot, *flags)
    defaults = (boot / "edgekube/wifi-defaults.conf").read_text()
    # The names and values are those of NetworkManager.conf(5) and nm-settings-nmcli(5).
    expected = {"autoconnect-retries-default=0", "connection.auth-retries=0", "wifi.powersave=2"}
    assert expected <= set(defaults.splitlines())
    prepare("--root", board(tmp_path / "root"))
    assert (tmp_path / "root/etc/NetworkManager/conf.d/zz-edgekube-wifi.conf").read_text() == defaults
    prepare(boot, *flags, "--skip", "wifi")
    assert not (boot / "edgekube/wifi-defaults.conf").exists()
