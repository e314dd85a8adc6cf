"""Test that real podman starts no unverified container when its files or arguments have another format."""

import subprocess

import pytest

from edgekube.host.runtime.base import ContainerRuntimeError
from edgekube.host.runtime.podman.private_files.conmon import conmon_paths
from edgekube.host.runtime.podman.private_files.oci_runtime import oci_runtime_path, write_oci_runtime
from edgekube.host.runtime.podman.private_files.seccomp import RESTRICTED_PROFILE_NAME
from edgekube.host.runtime.spec import ContainerSecurityContext
from tests.support.runtime.podman_node import SLEEP, node

__all__ = ["node"]

pytestmark = pytest.mark.root

ADDED = ContainerSecurityContext(user="7:8", cap_add=("NET_ADMIN",))


@pytest.fixture
def run_before(machine):
    """Yield a function that inserts a command into the wrapper script, to play another version of podman."""
    script = oci_runtime_path(machine.paths.data)

    def insert(step, command):
        script.write_text(script.read_text().replace(step, f"{command}; {step}"))

    yield insert
    machine.service.configure()


@pytest.mark.parametrize("security", [ADDED, ContainerSecurityContext(user="7:8", cap_drop=("ALL",))])
async def test_neither_a_container_nor_its_probe_has_capabilities_as_an_ordinary_user(node, security):
    container, _ = await node.run(*SLEEP, security=security)
    result = await node.runtime.sessions.exec_sync(container, ["cat", "/proc/1/status", "/proc/self/status"])
    for name in (b"CapAmb", b"CapInh", b"CapEff"):
        assert result.output.count(name + b":\t0000000000000000") == 2


@pytest.mark.parametrize(
    ("step", "change", "reason"),
    [
        ("grep -boE", """sed -i 's/":\\[/": [/g' "$config" """, "config.json has an unknown format"),
        ("read -r pid", """sed -i s/^/pid=/ "$pidfile" """, "pidfile has an unknown format"),
    ],
    ids=["config.json", "pidfile"],
)
async def test_container_does_not_start_if_it_cannot_be_corrected(node, run_before, step, change, reason):
    run_before(step, change)
    with pytest.raises(ContainerRuntimeError, match=reason):
        await node.run(*SLEEP, security=ADDED)


async def test_container_does_not_start_with_an_annotation_for_the_runtime(node, run_before):
    await node.run("true", "run.oci.a", env={"run.oci.b": '{"run.oci.c":"1"}'})
    run_before("grep -boE", """sed -i 's/"annotations":{/&"run.oci.a":"1",/' "$config" """)
    with pytest.raises(ContainerRuntimeError, match="annotation that configures the runtime"):
        await node.run("true")


async def test_dev_stays_unchanged_if_its_entry_has_an_unknown_format(node, run_before):
    make_read_only = """sed -i 's/"type":"tmpfs","source":"tmpfs","options":[^]]*/"type":%s"tmpfs","source":"tmpfs","options":["ro"/' "$config" """  # noqa: E501
    for space, exit_code in (("", 0), (" ", 1)):
        run_before("grep -boE", make_read_only % space)
        assert (await node.run_to_exit("touch", "/dev/file"))[0].exit_code == exit_code


@pytest.mark.usefixtures("run_before")
async def test_only_unconfined_containers_start_without_the_restricted_seccomp_profile(node):
    (node.machine.paths.run / RESTRICTED_PROFILE_NAME).unlink()
    with pytest.raises(ContainerRuntimeError, match=r"RuntimeDefault cannot start.*unknown format"):
        await node.run("true")
    await node.run("true", security=ContainerSecurityContext(seccomp="unconfined"))


def output_of(*command):
    return subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    ).stdout


def test_start_needs_no_record_but_cannot_skip_the_verification(tmp_path):
    script = tmp_path / "crun"
    write_oci_runtime(script, "echo", run=tmp_path)
    assert output_of(script, "start", "c") == "start c\n"
    assert output_of(script, "run", "--bundle", "b", "c").startswith("cannot verify")


def test_unknown_arguments_of_conmon_are_passed_on_unchanged(tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.which", lambda _: "echo")
    script, _ = conmon_paths(tmp_path)
    assert output_of(script, "-c", "c", "-p", "/a/pid") == "--no-sync-log --persist-dir /a -c c -p /a/pid\n"
    assert output_of(script, "-c", "c", "--pid=/a/pid") == "--no-sync-log -c c --pid=/a/pid\n"
