"""Tests `edgekube node prepare` with real mounts, and runs the scripts that it writes."""

import json
import re
import shutil
import subprocess
import sys

import pytest

from edgekube.install import bundle
from edgekube.install.firmware import card
from edgekube.lib.formats import yaml
from tests.support.boards import firmware
from tests.support.boards.cards import flash, write_files
from tests.support.boards.preparation import KEY, TOKEN, WIFI_KEY, flags, prepare
from tests.support.paths import REPO_ROOT

__all__ = ["flags", "prepare"]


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
    assert network["network"]["wifis"]["wlan0"]["dhcp6"]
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
        "node",
        "prepare",
    ]
    result = subprocess.run(
        [*command, "card", *flags], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert "the partition has 0 MiB free" in result.stderr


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


@pytest.mark.parametrize("is_prepared", [True, False])
def test_undo_removes_the_wifi_defaults_of_the_first_boot(tmp_path, prepare, flags, is_prepared):
    boot = flash(tmp_path / "boot", "pi-os-13")
    prepare(boot, *flags)
    shutil.rmtree(boot / "edgekube/bundle")
    root = tmp_path / "root"
    folder = root / "etc/NetworkManager/conf.d"
    folder.mkdir(parents=True)
    # The script's definitions run with their paths below `root`.
    functions = (boot / "edgekube/first-boot.sh").read_text().rpartition("\n}\n")[0] + "\n}"
    command = f'{sys.executable} -m edgekube.cli.main "$@" --root {root}' if is_prepared else "false"
    script = (
        f"{functions.replace('/etc/', f'{root}/etc/')}\nhere={boot}/edgekube ROLE= SKIP=\n"
        f"edgekube() {{ {command}; }}\nset_wifi_defaults\ninstall_edgekube"
    )
    result = subprocess.run(["sh", "-euc", script], cwd=REPO_ROOT, capture_output=True, check=False)
    assert (result.returncode == 0) == is_prepared, result.stderr
    assert [each.name for each in folder.iterdir()] == ["zz-edgekube-wifi.conf"]
    if is_prepared:
        prepare("--root", root, "--undo")
        assert not list(folder.iterdir())


def test_board_prepare_gives_each_inserted_sd_card_the_next_node_name_in_the_given_range(tmp_path):
    slot = flash(tmp_path / "bootfs", "pi-os-12")
    command = [sys.executable, "-m", "edgekube.cli.main", "node", "prepare", slot, "--name", "pi-{09..10}"]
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
    lines = json.dumps([["node", "prepare", str(boot), *flags]])
    assert json.loads(subprocess.check_output(command, input=lines, text=True))[0][0] == 0
    assert firmware.load(boot).has_memory_cgroup
