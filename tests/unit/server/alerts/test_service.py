"""Tests alerts and heartbeats in virtual time, with a real API and simulated services."""

import asyncio

import pytest

from edgekube.api.edge.problems import ALERT_SECRET_TYPE, ListedProblem, ProblemList
from edgekube.api.errors import InsufficientStorage
from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.api.resource import Key
from edgekube.client.control.informer import Informers
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Supervisor
from edgekube.server.alerts.delivery import DeliveryError
from edgekube.server.alerts.service import Alerts
from tests.support.alerts import PENDING, listed

pytestmark = pytest.mark.looptime
NEW = "FAIL: Node pi is offline."
RESOLVED = "RESOLVED: Node pi is offline."


class Leader:
    """Runs the alerts, and stands in for their API client and their delivery."""

    def __init__(self, client):
        self.client = client
        self.own = Problems()
        self.problems = ()
        self.unreachable = set()
        self.has_apprise = True
        self.store = "working"
        self.writes = 0
        self.tasks = []

    async def restart(self):
        await cancel_and_wait(*self.tasks)
        informers = Informers(self.client)
        changed = asyncio.Event()
        secrets = informers.of(SECRETS)
        secrets.subscribe(lambda *_: changed.set())
        alerts = Alerts(self, secrets, changed=changed, problems=self.current, delivery=self, cluster="farm")
        with Supervisor(self.own).supervising():
            self.tasks = [asyncio.create_task(each.run()) for each in (informers, alerts)]

    async def add(self, name, key="url"):
        secret = {"metadata": {"name": f"alert-{name}"}, "type": ALERT_SECRET_TYPE, "stringData": {key: name}}
        await self.client.post(SECRETS, Key("kube-system", ""), "", secret)
        await self.run(seconds=10)

    async def run(self, *problems, seconds=120):
        """Keep the problems listed for some time, and return the first line of each message by URL."""
        self.problems = problems
        self.received = {}
        self.attempts = 0
        self.pings = 0
        await asyncio.sleep(seconds)
        return self.received

    def current(self):
        return ProblemList((*self.problems, *map(ListedProblem.of, self.own.current)))

    def reasons(self):
        return [each.reason for each in self.own.current]

    async def patch(self, *arguments):
        if self.store == "full":
            raise InsufficientStorage("the disk is full")
        if self.store == "hung":
            await asyncio.Event().wait()
        self.writes += 1
        await self.client.patch(*arguments)

    def is_installed(self):
        return self.has_apprise

    async def resolve(self, url):
        return url

    async def send(self, url, message):
        self.attempts += 1
        if url in self.unreachable:
            raise DeliveryError("the host is unreachable")
        self.received.setdefault(url, []).append(message.body.splitlines()[0])

    async def ping(self, url):
        if url in self.unreachable:
            raise DeliveryError("the host is unreachable")
        self.pings += 1


@pytest.fixture
async def leader(api_client):
    leader = Leader(api_client)
    yield leader
    await cancel_and_wait(*leader.tasks)


async def start(leader):
    await leader.restart()
    await leader.add("phone")
    await leader.add("beat", "heartbeat-url")


async def test_restart_neither_repeats_nor_resolves_a_problem_and_an_idle_leader_writes_nothing(leader):
    await start(leader)
    assert await leader.run(listed("pi")) == {"phone": [NEW]}
    leader.writes = 0
    await leader.restart()
    assert await leader.run(seconds=300) == await leader.run(listed("pi")) == {}
    assert leader.writes == 0
    await leader.restart()
    assert await leader.run(seconds=700) == {"phone": [RESOLVED]}


async def test_problem_that_ended_before_a_restart_is_resolved_soon_and_is_new_when_it_returns(leader):
    await start(leader)
    assert await leader.run(listed("pi")) == {"phone": [NEW]}
    assert await leader.run(seconds=20) == {}
    for _ in range(2):
        await leader.restart()
        assert await leader.run(seconds=20) == {}
    assert await leader.run() == {"phone": [RESOLVED]}
    assert await leader.run(listed("pi")) == {"phone": [NEW]}


async def test_restarts_do_not_shorten_the_wait_for_a_problem_that_was_listed_until_then(leader):
    await start(leader)
    assert await leader.run(listed("pi")) == {"phone": [NEW]}
    assert await leader.run(seconds=20) == await leader.run(listed("pi")) == {}
    for _ in range(2):
        await leader.restart()
        assert await leader.run(seconds=300) == {}


async def test_failing_destination_is_a_problem_and_catches_up_even_after_a_restart(leader):
    await start(leader)
    await leader.add("mail")
    leader.unreachable = {"phone"}
    failure = "FAIL: Alert phone cannot be delivered."
    assert await leader.run(listed("pi"), seconds=200) == {"mail": [NEW, failure]}
    assert await leader.run(seconds=600) == {"mail": [RESOLVED]}
    assert leader.attempts <= 4
    assert leader.pings
    await leader.restart()
    leader.unreachable = set()
    assert (await leader.run(seconds=700))["phone"][-1] == "OCCURRED AND ENDED: Node pi is offline."
    assert leader.reasons() == []


@pytest.mark.parametrize("fault", ["full", "hung"])
async def test_alerts_do_not_need_a_writable_store(leader, fault):
    await start(leader)
    leader.store = fault
    assert await leader.run(listed("pi")) == {"phone": [NEW]}
    assert await leader.run() == {"phone": [RESOLVED]}
    assert await leader.run(listed("pi")) == {"phone": [NEW]}
    leader.store = "working"
    await leader.run(listed("pi"))
    await leader.restart()
    assert await leader.run(listed("pi")) == {}


@pytest.mark.parametrize(
    ("fault", "reasons"),
    [
        ("checks", []),
        ("phone", ["AlertDeliveryFailed"]),
        ("beat", ["AlertDeliveryFailed"]),
        ("apprise", ["AppriseMissing"]),
    ],
)
async def test_heartbeat_stops_during_a_fault_and_resumes(leader, fault, reasons):
    await start(leader)
    leader.unreachable = {fault}
    leader.has_apprise = fault != "apprise"
    for _ in range(2):
        await leader.run(PENDING if fault == "checks" else listed("pi"))
    assert (leader.pings, leader.reasons()) == (0, reasons)
    leader.unreachable = set()
    leader.has_apprise = True
    await leader.run(listed("pi"))
    assert leader.pings
    assert leader.reasons() == []


async def test_removed_destination_takes_its_problem_with_it(leader):
    await start(leader)
    leader.unreachable = {"phone"}
    await leader.run(listed("pi"))
    assert leader.reasons() == ["AlertDeliveryFailed"]
    await leader.client.delete(SECRETS, Key("kube-system", "alert-phone"))
    await leader.run(listed("pi"))
    assert (leader.attempts, leader.reasons()) == (0, [])
