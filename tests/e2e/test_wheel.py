"""Checks that the wheel is complete, by installing it into a new environment outside the checkout."""

import os
import subprocess
import sys
import sysconfig
from importlib import metadata
from pathlib import Path

import pytest
from hatchling.builders.wheel import WheelBuilder
from packaging.requirements import Requirement

from edgekube import __version__
from tests.support.e2e.harness import free_port
from tests.support.paths import REPO_ROOT
from tools.lock import read_pins

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]


def link_dependencies(folder):
    """Link exactly the libraries of requirements/runtime.txt from this environment into `folder`.

    Installing them again would need the package index and take most of a minute.
    """
    for pin in read_pins(REPO_ROOT / "requirements/runtime.txt"):
        requirement = Requirement(pin.requirement)
        if requirement.marker and not requirement.marker.evaluate():
            continue
        distribution = metadata.distribution(pin.name)
        for top in {file.parts[0] for file in distribution.files or ()} - {"..", "__pycache__"}:
            if not (folder / top).exists():
                (folder / top).symlink_to(Path(str(distribution.locate_file(top))).resolve())


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    """Provide a function that runs `edgekube` from a new virtual environment.

    It runs in a directory from which the checkout cannot be imported.
    """
    folder = tmp_path_factory.mktemp("wheel")
    environment = {
        name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "KUBECONFIG")
    }
    environment["HOME"] = str(folder)

    def run(*args, timeout=240):
        done = subprocess.run(
            [*map(str, args)],
            cwd=folder,
            env=environment,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
        assert done.returncode == 0, f"{args}: {done.stdout[-2000:]}{done.stderr[-4000:]}"
        return done.stdout

    run(
        sys.executable,
        "-m",
        "pip",
        "wheel",
        "-q",
        "--no-deps",
        "--no-build-isolation",
        "-w",
        folder,
        REPO_ROOT,
    )
    run(sys.executable, "-m", "venv", "--without-pip", folder / "venv")
    (wheel,) = folder.glob("edgekube-*.whl")
    pip = (sys.executable, "-m", "pip", "--python", folder / "venv")
    run(*pip, "install", "-q", "--no-compile", "--no-index", "--no-deps", wheel)
    site_packages = sysconfig.get_path("purelib", "venv", {"base": str(folder / "venv")})
    link_dependencies(Path(site_packages))
    return lambda *words: run(folder / "venv/bin/edgekube", *words)


def test_wheel_includes_every_file_of_the_package():
    included = {Path(file.path) for file in WheelBuilder(str(REPO_ROOT)).recurse_included_files()}
    paths = [path for folder in ("edgekube", "firmware_config") for path in (REPO_ROOT / folder).rglob("*")]
    files = {path for path in paths if path.is_file() and "__pycache__" not in path.parts}
    assert files
    assert files - included == set()


@pytest.mark.extended
def test_installed_wheel_starts_cluster_and_lists_ready_node(program, tmp_path):
    assert __version__ in program("version", "--client")
    options = (
        "--data-dir",
        tmp_path / "data",
        "--run-dir",
        tmp_path / "run",
        "--name",
        f"wheel-{os.getpid()}",
    )
    try:
        program("up", *options, "--offline", "--port", free_port())
        kubeconfig = tmp_path / "data/server/admin.kubeconfig"
        assert "Ready" in program("get", "nodes", "--kubeconfig", kubeconfig)
    finally:
        program("down", *options)
