"""Runs the ARM packages under qemu-user with only the libraries that they depend on."""

import os
import sys
from pathlib import Path

import pytest

from edgekube.install.apt import AptDownloader, debian_sources
from tests.support.machines.images import cached, run
from tests.support.paths import REPO_ROOT

pytestmark = pytest.mark.timeout(1200)
EMULATORS = {"arm64": "/usr/bin/qemu-aarch64-static", "armhf": "/usr/bin/qemu-arm-static"}
# Runs an emulated server with the host's Mosquitto, and an emulated client. This exercises TLS, uvloop,
# SQLite, msgspec, YAML and CEL.
SCRIPT = """
ip link set lo up
$python -c 'import edgekube.agent.app.main, yaml._yaml; from edgekube.api.cel import compile_expression as cel; from edgekube.host.board.linux import LinuxBoard as B; B().stats(); print("runs on", B().facts().architecture, cel("6 * 7").evaluate({}))'
edgekube="$python -m edgekube.cli.main"
$edgekube server --data-dir data --advertise 127.0.0.1 --disable traefik 2> log &
trap 'cat log >&2' EXIT
until grep -q serving log; do kill -0 $!; sleep 1; done
export KUBECONFIG=data/admin.kubeconfig
# Without this, edgekube would run this machine's kubectl instead of its own emulated client.
edgekube="env PATH=/nonexistent $edgekube"
printf '%s\\n' 'apiVersion: v1' 'kind: Secret' 'metadata: {name: a}' 'stringData: {b: hello}' | $edgekube apply -f -
$edgekube get secret a -o yaml
test -e data/state.db
"""  # noqa: E501


@pytest.fixture(scope="module", params=EMULATORS)
def package(request, tmp_path_factory):
    """Build a package from this checkout, or use the release in the folder that EDGEKUBE_RELEASE names."""
    if release := os.environ.get("EDGEKUBE_RELEASE"):
        return next(Path(release).absolute().glob(f"*_{request.param}.deb"))
    args = ("--arch", request.param, "--fast", "--output", tmp_path_factory.mktemp("deb"))
    return run(sys.executable, "-m", "tools.deb", *args, cwd=REPO_ROOT).strip()


@pytest.mark.parametrize("release", ["bookworm", "trixie"])
def test_arm_package_runs_server_and_client_under_emulation(package, release, tmp_path):
    architecture, depends = (
        run("dpkg-deb", "--field", package, name).strip() for name in ("Architecture", "Depends")
    )
    libraries = ", ".join(each for each in depends.split(", ") if "lib" in each)

    def unpack(root):
        apt = AptDownloader(tmp_path / "apt", architecture)
        apt.update(debian_sources(release))
        run("apt-get", "-c", apt.state / "apt.conf", "--simulate", "satisfy", depends)
        apt.satisfy(libraries, tmp_path / "debs")
        for each in (tmp_path / "debs").glob("*.deb"):
            run("dpkg-deb", "--extract", each, root)
        if not (root / "lib").exists():
            (root / "lib").symlink_to("usr/lib")

    root = cached(f"libraries-{release}-{architecture}", depends, unpack)
    run("dpkg-deb", "--extract", package, tmp_path / "package")
    python = f"python={EMULATORS[architecture]} -L {root} {tmp_path}/package/usr/lib/edgekube/bin/python3"
    output = run(
        "unshare",
        "--net",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
        "env",
        python,
        "sh",
        "-ec",
        SCRIPT,
        cwd=tmp_path,
    )
    assert f"runs on {architecture.removesuffix('hf')} 42" in output
    assert "b: aGVsbG8=" in output
