"""Tests the work that rejected Ingresses cause."""

from unittest.mock import patch

from edgekube.api.edge.ingress_hosts import HostOwners
from edgekube.server.ingress.rejected import RefusedIngresses
from tests.support.ingress.objects import ingress, ingress_inputs, rule, to


async def test_host_ownership_is_computed_once_for_all_rejected_ingresses():
    async def check(table):
        return "bad host" if any(site.host.startswith("bad") for site in table.virtual_hosts) else ""

    names = ["good", *(f"bad{number}" for number in range(20))]
    inputs = ingress_inputs(*(ingress(rule(name, ("/", "Prefix", to())), name=name) for name in names))
    refusals = RefusedIngresses(check)
    for _ in range(2):
        with patch("edgekube.server.ingress.plan.HostOwners", wraps=HostOwners) as owners:
            table = await refusals.table(inputs)
        assert [site.host for site in table.virtual_hosts] == ["good"]
        assert [problem.reason for problem in table.problems].count("NotServed") == 20
        assert owners.call_count == 1
