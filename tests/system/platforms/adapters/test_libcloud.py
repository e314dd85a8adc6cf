"""Tests the libcloud provider against moto's fake AWS server."""

from dataclasses import replace

import pytest

from edgekube.server.cloud.base import (
    AddressUnavailable,
    BadCloudConfig,
    CloudError,
    CloudNode,
    InstanceMetadata,
)
from edgekube.server.cloud.open import open_cloud
from tests.contract.test_cloud import (
    balancer,
    test_cloud_volume_create_attach_detach_and_delete_are_idempotent,  # noqa: F401 - uses `disks` below
)
from tests.system.platforms.adapters.aws import REGION, ZONE, running_aws

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(scope="module")
def aws(tmp_path_factory):
    with running_aws(tmp_path_factory.mktemp("aws")) as server:
        yield server


@pytest.fixture
def disks(aws):
    machines = [aws.launch("disks", f"10.50.0.{n}")["InstanceId"] for n in (5, 6)]
    return open_cloud(aws.url).volumes, ZONE, [f"libcloud://ec2/{REGION}/{each}" for each in machines]


async def test_libcloud_provider_reports_node_as_deleted_only_if_its_ec2_instance_is_terminated(aws):
    def get_instance(node, url=aws.url):
        return open_cloud(url).instances.instance(node)

    machine = aws.launch("vm", "10.50.0.7")
    node = CloudNode(name="vm", addresses=("10.50.0.7",))
    identity = f"libcloud://ec2/{REGION}/{machine['InstanceId']}"
    assert await get_instance(node) == InstanceMetadata(
        zone=ZONE,
        region=REGION,
        type="t4g.small",
        provider_id=identity,
        external_addresses=(machine["PublicIpAddress"],),
    )
    for external_node in (replace(node, name="shop"), replace(node, addresses=("192.168.1.7",))):
        assert await get_instance(external_node) == InstanceMetadata()
    node = replace(node, provider_id=identity)
    assert await get_instance(node, aws.url.replace(REGION, "us-east-1")) == InstanceMetadata()
    with pytest.raises(CloudError, match=r"does not answer \(ConnectionError\)$"):
        await get_instance(node, aws.url.replace(aws.endpoint, "http://127.0.0.1:1"))
    aws.ec2.stop_instances(InstanceIds=[machine["InstanceId"]])
    assert (await get_instance(node)).shut_down
    aws.ec2.terminate_instances(InstanceIds=[machine["InstanceId"]])
    assert await get_instance(node) is None


async def test_libcloud_load_balancer_follows_service_changes_across_cloud_provider_restarts(aws):
    def observed():
        (found,) = aws.balancers()
        (group,) = aws.ec2.describe_security_groups(GroupIds=found["SecurityGroups"])["SecurityGroups"]
        return (
            found["DNSName"],
            [each["InstanceId"] for each in found["Instances"]],
            found["HealthCheck"]["Target"],
            [
                (each["Listener"]["LoadBalancerPort"], each["Listener"]["InstancePort"])
                for each in found["ListenerDescriptions"]
            ],
            [
                (rule["FromPort"], each["CidrIp"])
                for rule in group["IpPermissions"]
                for each in rule["IpRanges"]
            ],
        )

    external_node = CloudNode(name="shop", addresses=("192.168.1.7",))
    for port, cidrs in ((80, ()), (81, ("203.0.113.0/24",))):
        node = CloudNode(name=f"web{port}", addresses=(f"10.50.0.{port}",))
        machine = aws.launch(node.name, node.addresses[0])["InstanceId"]
        desired = replace(
            balancer(1, port=port), node_ports={("TCP", port): 30000 + port}, source_ranges=cidrs
        )
        status = await open_cloud(aws.url).load_balancers.ensure(desired, [external_node, node])
        assert observed() == (
            status.hostname,
            [machine],
            f"TCP:300{port}",
            [(port, 30000 + port)],
            [(port, *(cidrs or ["0.0.0.0/0"]))],
        )
    balancers = open_cloud(aws.url).load_balancers
    for _ in range(2):
        await balancers.delete(desired.uid)
    with pytest.raises(AddressUnavailable, match=r"edgekube\.io/edge"):
        await balancers.ensure(desired, [external_node])
    assert (
        await balancers.ensure(replace(desired, provider="edge"), [external_node])
    ).addresses == external_node.addresses
    assert not aws.balancers()
    assert {group["GroupName"] for group in aws.ec2.describe_security_groups()["SecurityGroups"]} == {
        "default"
    }


@pytest.mark.parametrize(
    ("url", "expected_message"),
    [("nosuch", "no driver"), ("ec2", "region="), ("ec2?region=a&credentials=/nosuch", "/nosuch")],
)
def test_invalid_libcloud_url_error_names_the_problem(url, expected_message):
    with pytest.raises(BadCloudConfig, match=expected_message):
        open_cloud(f"libcloud://{url}")
