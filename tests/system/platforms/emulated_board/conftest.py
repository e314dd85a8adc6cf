"""Boots one emulated board from a prepared card to a Ready node, for all tests in this folder."""

import os

import pytest

from tests.support.boards import emulator as emulation
from tests.support.boards.laptop import Laptop
from tests.support.machines.bundles import current_package
from tests.support.machines.images import run
from tests.support.machines.nspawn import Lan
from tests.support.paths import REPO_ROOT


@pytest.fixture(scope="session")
def laptop():
    with Lan(f"boards-{os.getpid()}") as lan, Laptop(lan) as laptop:
        yield laptop


@pytest.fixture(scope="session")
def emulator(laptop):
    folder = laptop.lan.directory
    boot = emulation.flash(folder / "bootfs")
    laptop.prepare(boot, "pi-01")
    emulator = emulation.Emulator(laptop.lan)
    with emulator.running(boot, current_package("arm64")):
        yield emulator
    (REPO_ROOT / "build/boards").mkdir(parents=True, exist_ok=True)
    run("cp", *folder.glob("*.log"), REPO_ROOT / "build/boards")


@pytest.fixture(scope="session")
def board(laptop, emulator):
    """Return the board after its first boot.

    It has only the SSH key, the name and the token that `node prepare` wrote to its card.
    """
    board = emulator.wait_for_first_boot()
    laptop.await_ready("pi-01", emulation.TIMEOUT_SECONDS)
    return board
