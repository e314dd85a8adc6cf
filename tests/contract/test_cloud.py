"""Contract tests for cloud providers, run against the `fake` and `edge` providers."""

import pytest

from edgekube.server.cloud.base import (
    AddressUnavailable,
    BadCloudConfig,
    CloudError,
    CloudNode,
    LoadBalancer,
    VolumeRequest,
)
from edgekube.server.cloud.open import open_cloud

CONFIG = {"fake": {"size": "2"}, "edge": {"pool.default": "198.51.100.1-198.51.100.2"}, "edge-nodes": {}}
NODES = (CloudNode(name="n1", addresses=("192.0.2.1",)), CloudNode(name="n2", addresses=("192.0.2.2",)))


def balancer(number, *, port=80, requested_ip="", current_ips=()):
    return LoadBalancer(
        uid=f"u{number}",
        name=f"default/s{number}",
        ports=frozenset({("TCP", port)}),
        requested_ip=requested_ip,
        current_ips=current_ips,
    )


async def exhaust_addresses(cloud):
    """Create load balancers until no address is left, and return their assignments."""
    assignments = []
    for number in range(4):
        try:
            assignments.append(await cloud.load_balancers.ensure(balancer(number), NODES))
        except AddressUnavailable:
            return assignments
    return pytest.fail("the provider never ran out of addresses")


@pytest.fixture(params=["fake", "edge", "edge-nodes"])
def cloud(request):
    provider = open_cloud(f"{request.param.partition('-')[0]}://")
    provider.configure(CONFIG[request.param])
    return provider


async def test_cloud_load_balancer_keeps_its_addresses_when_reconciled_repeatedly(cloud):
    balancers = cloud.load_balancers
    balancers.adopt(())
    first = await balancers.ensure(balancer(1), NODES)
    assert first.addresses
    assert await balancers.ensure(balancer(1), NODES) == first
    second = await balancers.ensure(balancer(2, port=81), NODES)
    assert await balancers.ensure(balancer(1), NODES) == first
    if first.pool:
        assert not set(first.addresses) & set(second.addresses)


async def test_load_balancers_with_the_same_port_never_share_an_address(cloud):
    held = [address for assigned in await exhaust_addresses(cloud) for address in assigned.addresses]
    assert len(set(held)) == len(held) > 0


async def test_deleting_a_load_balancer_frees_its_address(cloud):
    held = await exhaust_addresses(cloud)
    await cloud.load_balancers.delete("u0")
    await cloud.load_balancers.delete("u0")
    await cloud.load_balancers.delete("unknown")
    assert (await cloud.load_balancers.ensure(balancer(9), NODES)).addresses == held[0].addresses


async def test_load_balancers_keep_their_addresses_after_a_cloud_provider_restart(cloud, request):
    first = await cloud.load_balancers.ensure(balancer(1), NODES)
    restarted = open_cloud(f"{cloud.name}://")
    restarted.configure(CONFIG[request.node.callspec.params["cloud"]])
    restarted.load_balancers.adopt([balancer(1, current_ips=first.addresses)])
    try:
        assert (await restarted.load_balancers.ensure(balancer(2), NODES)).addresses != first.addresses
    except AddressUnavailable:
        assert not first.pool
    assert await restarted.load_balancers.ensure(balancer(1, current_ips=first.addresses), NODES) == first


async def test_load_balancer_gets_its_requested_ip_unless_the_ip_is_in_use(cloud):
    first = await cloud.load_balancers.ensure(balancer(1), NODES)
    requested_ip = first.addresses[-1]
    await cloud.load_balancers.delete("u1")
    assert (await cloud.load_balancers.ensure(balancer(2, requested_ip=requested_ip), NODES)).addresses == (
        requested_ip,
    )
    with pytest.raises(AddressUnavailable):
        await cloud.load_balancers.ensure(balancer(3, requested_ip=requested_ip), NODES)


async def test_invalid_cloud_config_is_rejected_and_the_previous_config_stays_active(cloud):
    before = await cloud.load_balancers.ensure(balancer(1), NODES)
    with pytest.raises(BadCloudConfig, match=r"size|pool"):
        cloud.configure({"size": "many", "pool.default": "nonsense"})
    assert await cloud.load_balancers.ensure(balancer(1), NODES) == before


async def test_instance_of_an_unknown_node_is_missing_in_the_fake_cloud_but_running_in_the_edge_cloud(cloud):
    if cloud.name == "fake":
        assert await cloud.instances.instance(NODES[0]) is None
    else:
        assert not (await cloud.instances.instance(NODES[0])).shut_down


@pytest.fixture
def disks():
    """Return a provider's volumes interface, a zone, and the provider IDs of two machines in it.

    tests/system/platforms/adapters overrides this fixture for the libcloud provider.
    """
    return open_cloud("fake://").volumes, "a", ("fake://1", "fake://2")


async def test_cloud_volume_create_attach_detach_and_delete_are_idempotent(disks):
    volumes, zone, (one, two) = disks
    request = VolumeRequest(name="pvc-1", gibibytes=2, zone=zone)
    disk = await volumes.create(request)
    assert (disk.gibibytes, disk.zone) == (2, zone)
    assert await volumes.create(request) == disk
    paths = await volumes.attach(disk.id, one)
    assert await volumes.attach(disk.id, one) == paths
    other = await volumes.create(VolumeRequest(name="pvc-2", gibibytes=1, zone=zone))
    assert not set(await volumes.attach(other.id, one)) & set(paths)
    await volumes.detach(disk.id, two)
    for refused in (volumes.attach(disk.id, two), volumes.delete(disk.id)):
        with pytest.raises(CloudError):
            await refused
    for _ in range(2):
        await volumes.detach(disk.id, one)
        await volumes.delete(request.name)
    with pytest.raises(CloudError, match="does not exist"):
        await volumes.attach(disk.id, two)


def test_opening_an_unknown_cloud_provider_fails_and_lists_the_available_ones():
    with pytest.raises(CloudError, match="Available providers: edge, fake"):
        open_cloud("gce://")
