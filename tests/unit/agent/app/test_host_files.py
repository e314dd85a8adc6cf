"""Tests that running pods and the DNS server follow the machine's resolv.conf and hosts file."""

import asyncio

import pytest

from edgekube.agent.app.host_files import follow, upstream_servers
from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.volumes.etc import parse
from edgekube.agent.kubelet.volumes.etc_files import HostFiles
from edgekube.lib.aio import cancel_and_wait
from tests.support.kubelet.fixtures import harness, pod_factory

__all__ = ["harness", "pod_factory"]

CLUSTER_DNS = "10.96.0.10"
LEASE = "search lan\nnameserver 192.168.1.1\n"


@pytest.mark.parametrize(
    ("text", "servers"),
    [
        ("search lan\nnameserver 192.168.1.1\nnameserver fd00::1\n", ("192.168.1.1", "fd00::1")),
        ("nameserver 10.96.0.10\nnameserver fe80::1\nnameserver router\nnameserver\n", ()),
        ("nameserver fe80::1%eth0\n", ("fe80::1%eth0",)),
        ("", ()),
    ],
)
def test_only_usable_name_servers_become_upstream_servers(text, servers):
    files = HostFiles(resolv_conf=text, upstream_resolv_confs=(), hosts="")
    assert upstream_servers(files, [CLUSTER_DNS]) == servers


@pytest.fixture
async def start_pod(harness, pod_factory, tmp_path):
    """Provide a function that starts a pod on a node whose files are missing, and returns its folder."""
    harness.settings = {
        "resolv_conf": tmp_path / "resolv.conf",
        "upstream_resolv_confs": (tmp_path / "upstream.conf",),
        "hosts_file": tmp_path / "hosts",
    }
    tasks = []

    async def start(spec):
        harness.start()
        tasks.append(asyncio.create_task(follow(harness.config(), harness.kubelet.set_host_files)))
        pod = pod_factory(spec)
        harness.put(pod)
        await harness.until(harness.containers)
        return PodFolder.of(harness.config().pods_dir, pod)

    yield start
    await cancel_and_wait(*tasks)


async def change(path, text):
    path.write_text(text)
    await asyncio.sleep(6)


@pytest.mark.looptime
@pytest.mark.parametrize("spec", [{"hostNetwork": True}, {"dnsPolicy": "Default"}, {}])
async def test_running_pod_follows_a_late_lease_and_a_new_subnet(harness, start_pod, tmp_path, spec):
    folder = await start_pod(spec)
    containers = [each.id for each in harness.containers()]
    # Like a bind mount, an open file shows only what is written to the same inode.
    with folder.etc("resolv.conf").open() as mounted:

        def seen():
            mounted.seek(0)
            found = parse(mounted.read())
            return found.nameservers, found.searches[-1:]

        assert seen()[0] == [CLUSTER_DNS]
        for text, server, domain in (
            (LEASE, "192.168.1.1", "lan"),
            ("# The router restarts.\n", "192.168.1.1", "lan"),
            ("search a\nnameserver 10.0.0.1\n", "10.0.0.1", "a"),
        ):
            await change(tmp_path / "resolv.conf", text)
            assert seen() == ([server if spec else CLUSTER_DNS], [domain])
    assert [each.id for each in harness.containers()] == containers


@pytest.mark.looptime
async def test_pod_follows_the_upstream_servers_of_a_stub_resolver(start_pod, tmp_path):
    folder = await start_pod({"dnsPolicy": "Default"})
    await change(tmp_path / "resolv.conf", "nameserver 127.0.0.53\n")
    for text, server in ((LEASE, "192.168.1.1"), ("", CLUSTER_DNS)):
        await change(tmp_path / "upstream.conf", text)
        assert folder.etc("resolv.conf").read_text() == f"nameserver {server}\n"


@pytest.mark.looptime
async def test_change_of_the_hosts_file_rewrites_no_other_file_of_a_pod(start_pod, tmp_path):
    folder = await start_pod({"hostNetwork": True})
    folder.etc("resolv.conf").write_text("nameserver 127.0.0.1\n")
    await change(tmp_path / "hosts", "192.168.1.5 nas\n")
    assert "192.168.1.5 nas" in folder.etc("hosts").read_text()
    assert folder.etc("resolv.conf").read_text() == "nameserver 127.0.0.1\n"


@pytest.mark.looptime
async def test_failed_update_of_a_pods_file_is_repeated(start_pod, tmp_path):
    file = (await start_pod({"hostNetwork": True})).etc("resolv.conf")
    file.unlink()
    file.mkdir()
    await change(tmp_path / "resolv.conf", LEASE)
    file.rmdir()
    await asyncio.sleep(30)
    assert file.read_text() == LEASE
