"""Manage an AWS Classic Load Balancer (ELB) and its security group for each Service.

The resources have the same names as with cloud-provider-aws. All calls to AWS in this module block.
"""

from dataclasses import dataclass
from functools import partial
from typing import Any

from edgekube.server.cloud.base import AddressUnavailable, LoadBalancer
from edgekube.server.cloud.libcloud.account import Account
from edgekube.server.cloud.libcloud.aws_query import query, texts
from edgekube.server.cloud.libcloud.instances import Instance

INTERNAL = "service.beta.kubernetes.io/aws-load-balancer-internal"


@dataclass(frozen=True, slots=True, kw_only=True)
class DesiredElb:
    """The desired state of an ELB.

    `listeners` are pairs of a port and its node port. `rules` are pairs of a port and a CIDR that may connect
    to it.
    """

    service: str
    scheme: str
    listeners: frozenset[tuple[str, str]]
    rules: frozenset[tuple[str, str]]
    instances: frozenset[str]
    vpc: str
    subnets: dict[str, str]
    """The subnet IDs by zone."""


def plan(balancer: LoadBalancer, instances: list[Instance]) -> DesiredElb:
    """Return the desired configuration of the AWS load balancer (ELB) for a Service.

    Raises:
        AddressUnavailable: The Service requires a feature that an ELB does not support.
    """
    if balancer.requested_ip:
        raise AddressUnavailable(
            "spec.loadBalancerIP is not supported: an ELB has a DNS name instead of a fixed address"
        )
    if any(port[0] != "TCP" or not balancer.node_ports.get(port) for port in balancer.ports):
        raise AddressUnavailable("spec.ports: an ELB requires every port to use TCP and to have a node port")
    ranges = [each for each in balancer.source_ranges or ("0.0.0.0/0",) if ":" not in each]
    return DesiredElb(
        service=balancer.name,
        scheme="internet-facing" if balancer.annotations.get(INTERNAL, "false") == "false" else "internal",
        listeners=frozenset((str(port[1]), str(balancer.node_ports[port])) for port in balancer.ports),
        rules=frozenset((str(port), each) for _, port in balancer.ports for each in ranges),
        instances=frozenset(each.id for each in instances),
        vpc=instances[0].extra["vpc_id"] if instances else "",
        subnets={each.metadata.zone: each.extra["subnet_id"] for each in instances},
    )


class Elb:
    """The AWS Classic Load Balancer (ELB) of the Service with the given `uid`.

    `ec2` is libcloud's compute driver.
    """

    def __init__(self, account: Account, ec2: Any, *, uid: str) -> None:
        from libcloud.loadbalancer.drivers.elb import ElasticLBDriver  # noqa: PLC0415 - optional dependency

        self._name = ("a" + uid.replace("-", ""))[:32]
        self._group_name = f"k8s-elb-{self._name}"
        self._driver = account.connected(ElasticLBDriver(ec2.key, ec2.secret, account.region, ec2.token))
        self._elb = partial(query, self._driver, LoadBalancerName=self._name)
        self._ec2 = partial(query, ec2)

    def ensure(self, desired: DesiredElb) -> str:
        """Create or update the AWS load balancer, and return its host name."""
        found = self._describe()
        if found is None and not desired.instances:
            raise AddressUnavailable(
                "no ready node is a cloud instance. To use nodes outside the cloud, set "
                "loadBalancerClass: edgekube.io/edge"
            )
        group = self._ensure_group(desired)
        if found is None:
            self._elb(
                "CreateLoadBalancer",
                Listeners=_listeners(desired.listeners),
                Subnets={"member": list(desired.subnets.values())},
                SecurityGroups={"member": [group]},
                Scheme=desired.scheme,
                Tags={"member": [{"Key": "kubernetes.io/service-name", "Value": desired.service}]},
            )
            found = self._describe()
        self._update_listeners(found, desired)
        if zones := desired.subnets.keys() - texts(found, "AvailabilityZones/member"):
            self._elb(
                "AttachLoadBalancerToSubnets", Subnets={"member": [desired.subnets[zone] for zone in zones]}
            )
        members = frozenset(texts(found, "InstanceId"))
        for action, instances in (
            ("RegisterInstancesWithLoadBalancer", desired.instances - members),
            ("DeregisterInstancesFromLoadBalancer", members - desired.instances),
        ):
            if instances:
                self._elb(action, Instances={"member": [{"InstanceId": each} for each in instances]})
        return texts(found, "DNSName")[0]

    def delete(self) -> None:
        """Delete the AWS load balancer and its security group.

        For a few minutes after the load balancer is deleted, AWS refuses to delete the security group. The
        caller must therefore retry.
        """
        self._elb("DeleteLoadBalancer")
        for group in texts(self._describe_group(), "securityGroupInfo/item/groupId"):
            self._ec2("DeleteSecurityGroup", GroupId=group)

    def _describe(self) -> Any:
        try:
            return query(self._driver, "DescribeLoadBalancers", LoadBalancerNames={"member": [self._name]})
        except Exception as error:
            if "LoadBalancerNotFound" in str(error):
                return None
            raise

    def _update_listeners(self, found: Any, desired: DesiredElb) -> None:
        current = set(
            zip(texts(found, "Listener/LoadBalancerPort"), texts(found, "Listener/InstancePort"), strict=True)
        )
        if stale := current - desired.listeners:
            self._elb(
                "DeleteLoadBalancerListeners", LoadBalancerPorts={"member": [port for port, _ in stale]}
            )
        if missing := desired.listeners - current:
            self._elb("CreateLoadBalancerListeners", Listeners=_listeners(missing))
        if (target := f"TCP:{min(desired.listeners)[1]}") not in texts(found, "HealthCheck/Target"):
            check = {
                "Target": target,
                "Interval": 10,
                "Timeout": 5,
                "HealthyThreshold": 2,
                "UnhealthyThreshold": 6,
            }
            self._elb("ConfigureHealthCheck", HealthCheck=check)

    def _describe_group(self) -> Any:
        return self._ec2(
            "DescribeSecurityGroups", Filter=[{"Name": "group-name", "Value": [self._group_name]}]
        )

    def _ensure_group(self, desired: DesiredElb) -> str:
        """Create or update the security group of an AWS load balancer (ELB), and return its ID.

        The group must enforce `loadBalancerSourceRanges`. Nodes cannot do so, because they see the ELB's
        address instead of the client's.
        """
        found = self._describe_group()
        groups = texts(found, "securityGroupInfo/item/groupId") or texts(
            self._ec2(
                "CreateSecurityGroup",
                GroupName=self._group_name,
                GroupDescription=desired.service,
                VpcId=desired.vpc,
            ),
            "groupId",
        )
        current = frozenset(
            (port, cidr)
            for rule in found.iterfind(".//{*}ipPermissions/{*}item")
            if texts(rule, "ipProtocol") == ["tcp"]
            for port in texts(rule, "fromPort")
            for cidr in texts(rule, "cidrIp")
        )
        for verb, rules in (("Revoke", current - desired.rules), ("Authorize", desired.rules - current)):
            permissions = [
                {"IpProtocol": "tcp", "FromPort": port, "ToPort": port, "IpRanges": [{"CidrIp": cidr}]}
                for port, cidr in rules
            ]
            if permissions:
                self._ec2(f"{verb}SecurityGroupIngress", GroupId=groups[0], IpPermissions=permissions)
        return groups[0]


def _listeners(pairs: frozenset[tuple[str, str]]) -> dict[str, Any]:
    return {
        "member": [
            {"Protocol": "TCP", "LoadBalancerPort": port, "InstancePort": node_port}
            for port, node_port in pairs
        ]
    }
