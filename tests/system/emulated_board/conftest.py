"""One emulated board for all tests here, from a prepared card to a Ready node."""

import os

import pytest

from hw_tests.board import Board, eventually
from tests.support.boards import emulator as emulation
from tests.support.boards.laptop import Laptop
from tests.support.machines.bundles import current_package
from tests.support.machines.images import run
from tests.support.machines.nspawn import Lan
from tests.support.paths import REPO_ROOT

PATIENCE = 900


@pytest.fixture(scope="session")
def laptop():
    with Lan(f"boards-{os.getpid()}") as lan, Laptop(lan) as made:
        yield made


@pytest.fixture(scope="session")
def emulator(laptop):
    folder = laptop.lan.directory
    boot = emulation.flash(folder / "bootfs")
    laptop.prepare(boot, "pi-01")
    made = emulation.Emulator(laptop.lan)
    with made.running(boot, current_package("arm64")):
        yield made
    (REPO_ROOT / "build/boards").mkdir(parents=True, exist_ok=True)
    run("cp", *folder.glob("*.log"), REPO_ROOT / "build/boards")


@pytest.fixture(scope="session")
def board(laptop, emulator):
    """It has only the key, the name and the token that `board prepare` put on its card."""
    lan = laptop.lan
    proxy = " ".join(lan.command(["setpriv", "--pdeathsig", "KILL", "busybox", "nc", "%h", "%p"]))
    made = Board(f"pi@{emulation.ADDRESS}", ("-F", str(lan.ssh_config), f"-oProxyCommand={proxy}"), PATIENCE)
    log = "/boot/firmware/edgekube-first-boot.log"
    script = f"until [ -s {log} ]; do sleep 8; done; cat {log}"
    text = eventually(
        lambda: made.attempt(script).stdout, "the first boot has ended", seconds=PATIENCE, pause=5
    )
    assert text.endswith("done\n"), text
    laptop.await_ready("pi-01", PATIENCE)
    return made
