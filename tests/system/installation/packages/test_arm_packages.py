"""Runs the ARM packages under qemu-user with only the libraries that they depend on."""

import pytest

from tests.support.machines.emulated_packages import EMULATORS, build_package, emulated_python
from tests.support.machines.images import run

pytestmark = pytest.mark.timeout(1200)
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
    return build_package(request.param, tmp_path_factory.mktemp("deb"))


@pytest.mark.parametrize("release", ["bookworm", "trixie"])
def test_arm_package_runs_server_and_client_under_emulation(package, release, tmp_path):
    architecture = run("dpkg-deb", "--field", package, "Architecture").strip()
    python = "python=" + " ".join(emulated_python(package, tmp_path, release=release))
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
