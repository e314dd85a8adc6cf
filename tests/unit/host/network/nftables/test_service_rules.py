"""Tests how the Service rules report that the kernel rejects the IPv6 table."""

import errno
from contextlib import closing

from edgekube.host.network.base import ForwardingRule, Frontend, Transport
from edgekube.host.network.netlink.messages import NetlinkError
from edgekube.host.network.nftables.service_layout import ClusterCidrs
from edgekube.host.network.nftables.service_rules import NftablesServiceRules
from edgekube.host.network.nftables.table import KernelTable
from edgekube.host.network.nftables.transaction import IPV6


async def test_each_check_logs_a_warning_while_an_ipv6_service_lacks_its_rules(tmp_path, monkeypatch, caplog):
    def commit_without_ipv6(_table, *changes):
        if any(change.family == IPV6 for change in changes):
            raise NetlinkError("table", errno.EAFNOSUPPORT)

    monkeypatch.setattr(KernelTable, "commit", commit_without_ipv6)
    monkeypatch.setattr(KernelTable, "is_intact", lambda _table, _count: True)
    frontend = Frontend("fd96::1", Transport.TCP, 80)
    cidrs = ClusterCidrs(service_cidr="10.96.0.0/12", cluster_cidr="10.244.0.0/16")
    with closing(NftablesServiceRules(cidrs, settings=tmp_path)) as rules:
        await rules.replace({frontend: ForwardingRule("default/web", ())})
        assert await rules.intact()
        assert await rules.intact()
        assert caplog.text.count("IPv6 Services do not work") == 2
        await rules.change({}, [frontend])
        assert await rules.intact()
        assert caplog.text.count("IPv6 Services do not work") == 2
