"""Tests the check that a server reaches the other servers and the virtual IP."""

import asyncio
from types import SimpleNamespace

import pytest

from edgekube.apiserver.store.etcd.election import ServerIdentity
from edgekube.config.options import ServerOptions
from edgekube.lib.problems import Problem, Problems, Subject
from edgekube.lib.supervisor import Supervisor
from edgekube.server.ha.reachability import ReachabilityCheck
from edgekube.server.health.list_plan import plan_list
from tests.support.served_api import tasks_of

LEADER, OWN, OTHER = (ServerIdentity(f"pi{number}", f"10.0.0.{number}") for number in (1, 2, 3))
VIRTUAL_IP = "10.0.0.9"
PORTS = (2379, 2380, 6444, 8883)


def ports_of(server, ports=PORTS):
    return {(server.address, port) for port in ports}


async def problems_with(blocked, *, alive=(LEADER, OWN, OTHER), has_quorum=True, store=""):
    """Return the problems after some connections have failed for 70 seconds, and check that they end."""

    async def accepts(address, port):
        return (address, port) not in failing

    failing = set(blocked)
    election = SimpleNamespace(identity=OWN, leader=LEADER, alive=alive)
    options = ServerOptions(virtual_ip=VIRTUAL_IP, store=store)
    check = ReachabilityCheck(options, election, has_quorum=lambda: has_quorum, accepts=accepts)
    problems = Problems()
    with Supervisor(problems).supervising():
        async with tasks_of(check.run()):
            await asyncio.sleep(30)
            assert problems.current == (), "a restart is no problem"
            await asyncio.sleep(40)
            found = problems.current
            failing.clear()
            await asyncio.sleep(25)
            assert problems.current == ()
    return found


@pytest.mark.looptime
@pytest.mark.parametrize("port", PORTS)
async def test_each_blocked_port_of_another_follower_is_reported(port):
    (problem,) = await problems_with({(OTHER.address, port)})
    assert (problem.reason, problem.subject.name) == ("ServerPortBlocked", "pi3")
    assert problem.message == f"pi2 cannot connect to 10.0.0.3 on TCP port {port}."
    assert not problem.fails_gate


@pytest.mark.looptime
async def test_blocked_virtual_ip_is_a_problem_of_the_leader():
    (problem,) = await problems_with({(VIRTUAL_IP, 6443)})
    assert (problem.reason, problem.subject.name) == ("VirtualIpBlocked", "pi1")


@pytest.mark.looptime
async def test_server_that_is_off_and_ports_that_are_not_in_use_are_not_reported():
    assert await problems_with(ports_of(OTHER)) != ()
    assert await problems_with(ports_of(OTHER), alive=(LEADER, OWN)) == ()
    assert await problems_with(ports_of(OTHER, (2379, 2380)), store="etcd://elsewhere") == ()


@pytest.mark.looptime
async def test_without_a_quorum_only_a_running_server_is_reported():
    blocked = ports_of(LEADER) | ports_of(OTHER, (2380, 8883)) | {(VIRTUAL_IP, 6443)}
    (problem,) = await problems_with(blocked, has_quorum=False)
    assert problem.message == "pi2 cannot connect to 10.0.0.3 on TCP port 2380."


@pytest.mark.parametrize(
    ("cause", "effect"),
    [
        ("ServerPortBlocked", "ServerNotResponding"),
        ("BrokerNotDelivering", "ServerPortBlocked"),
        ("EtcdFailing", "ServerPortBlocked"),
        ("VirtualIpUnusable", "VirtualIpBlocked"),
    ],
)
def test_cause_of_a_closed_port_is_listed_once(cause, effect):
    subject = Subject(kind="Server", name="pi3")
    found = plan_list(Problem(reason=each, message="", subject=subject) for each in (effect, cause))
    assert [each.reason for each in found.shown] == [cause]
