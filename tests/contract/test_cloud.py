"""What every cloud provider must do."""

import pytest

from edgekube.cloud.base import (
    AddressUnavailable,
    BadCloudConfig,
    CloudError,
    CloudNode,
    LoadBalancer,
    VolumeRequest,
)
from edgekube.cloud.open import open_cloud

CONFIG = {"fake": {"size": "2"}, "edge": {"pool.default": "198.51.100.1-198.51.100.2"}, "edge-nodes": {}}
NODES = (CloudNode(name="n1", addresses=("192.0.2.1",)), CloudNode(name="n2", addresses=("192.0.2.2",)))


def balancer(number, *, port=80, wanted="", given=()):
    return LoadBalancer(
        uid=f"u{number}",
        name=f"default/s{number}",
        ports=frozenset({("TCP", port)}),
        requested_ip=wanted,
        current_ips=given,
    )


async def fill(cloud):
    """Make balancers until there is nothing left; return what they got."""
    held = []
    for number in range(4):
        try:
            held.append(await cloud.load_balancers.ensure(balancer(number), NODES))
        except AddressUnavailable:
            return held
    return pytest.fail("there is always more")


@pytest.fixture(params=["fake", "edge", "edge-nodes"])
def cloud(request):
    made = open_cloud(f"{request.param.partition('-')[0]}://")
    made.configure(CONFIG[request.param])
    return made


async def test_addresses_are_given_once_and_kept(cloud):
    balancers = cloud.load_balancers
    balancers.adopt(())
    first = await balancers.ensure(balancer(1), NODES)
    assert first.addresses
    assert await balancers.ensure(balancer(1), NODES) == first
    second = await balancers.ensure(balancer(2, port=81), NODES)
    assert await balancers.ensure(balancer(1), NODES) == first
    if first.announced:
        assert not set(first.addresses) & set(second.addresses)


async def test_two_never_get_one_port_of_one_address(cloud):
    held = [address for assigned in await fill(cloud) for address in assigned.addresses]
    assert len(set(held)) == len(held) > 0


async def test_what_is_deleted_is_free_again(cloud):
    held = await fill(cloud)
    await cloud.load_balancers.delete("u0")
    await cloud.load_balancers.delete("u0")
    await cloud.load_balancers.delete("unknown")
    assert (await cloud.load_balancers.ensure(balancer(9), NODES)).addresses == held[0].addresses


async def test_after_a_restart_all_keep_theirs(cloud, request):
    first = await cloud.load_balancers.ensure(balancer(1), NODES)
    again = open_cloud(f"{cloud.name}://")
    again.configure(CONFIG[request.node.callspec.params["cloud"]])
    again.load_balancers.adopt([balancer(1, given=first.addresses)])
    try:
        assert (await again.load_balancers.ensure(balancer(2), NODES)).addresses != first.addresses
    except AddressUnavailable:
        assert not first.announced
    assert await again.load_balancers.ensure(balancer(1, given=first.addresses), NODES) == first


async def test_an_address_asked_for(cloud):
    first = await cloud.load_balancers.ensure(balancer(1), NODES)
    wanted = first.addresses[-1]
    await cloud.load_balancers.delete("u1")
    assert (await cloud.load_balancers.ensure(balancer(2, wanted=wanted), NODES)).addresses == (wanted,)
    with pytest.raises(AddressUnavailable):
        await cloud.load_balancers.ensure(balancer(3, wanted=wanted), NODES)


async def test_bad_configuration_is_named_and_the_old_one_kept(cloud):
    before = await cloud.load_balancers.ensure(balancer(1), NODES)
    with pytest.raises(BadCloudConfig, match=r"size|pool"):
        cloud.configure({"size": "many", "pool.default": "nonsense"})
    assert await cloud.load_balancers.ensure(balancer(1), NODES) == before


async def test_machines(cloud):
    if cloud.name == "fake":
        assert await cloud.instances.instance(NODES[0]) is None
    else:
        assert not (await cloud.instances.instance(NODES[0])).shut_down


@pytest.fixture
def disks():
    """A provider's volumes, a zone, and the providerIDs of two machines there; libcloud's are in tests/system/adapters."""
    return open_cloud("fake://").volumes, "a", ("fake://1", "fake://2")


async def test_each_step_of_a_disks_life_may_be_repeated(disks):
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


def test_a_provider_nobody_installed():
    with pytest.raises(CloudError, match="there is: edge, fake"):
        open_cloud("gce://")
