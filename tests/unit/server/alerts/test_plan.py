"""Tests which alerts a sequence of problem lists causes."""

import pytest

from edgekube.api.edge.problems import ProblemList
from edgekube.lib.problems import Problem, Subject
from edgekube.server.alerts import plan
from edgekube.server.alerts.message import compose
from edgekube.server.alerts.settings import Status
from edgekube.server.health.list_plan import plan_list
from tests.support.alerts import PENDING, listed

PI = listed("pi")
NEW = "farm: 1 new problem"
RESOLVED = "farm: 1 resolved problem"


class Owner:
    def __init__(self):
        self.state = plan.restore(Status())
        self.now = 0

    def receive(self, *problems, seconds=120):
        """Keep the problems listed for some time, and return the titles of the messages."""
        titles = []
        current = ProblemList(problems)
        for _ in range(seconds // 10):
            self.now += 10
            self.state, changes = plan.plan(self.state, current, now=self.now)
            if changes:
                titles.append(compose(changes, "farm").title)
                self.state = plan.delivered(self.state, changes, now=self.now)
        return titles


def site(count):
    nodes = (Subject.node(f"pi{number}") for number in range(count))
    return plan_list(Problem(reason="Offline", message="", subject=node) for node in nodes).items


def test_site_outage_is_one_message_and_each_node_is_resolved_only_when_it_returns():
    owner = Owner()
    for count in (3, 50, 100, 150):
        assert owner.receive(*site(count), seconds=10) == []
    assert owner.receive(*site(200)) == ["farm: 200 new problems"]
    assert owner.receive(*site(201)) == [NEW]
    assert owner.receive(listed("pi0")) == ["farm: 200 resolved problems"]
    assert owner.receive(listed("pi0", "ZoneOffline")) == []
    assert owner.receive() == [RESOLVED]


def test_brief_problem_is_sent_only_if_it_returns():
    owner = Owner()
    assert owner.receive(PI, seconds=10) + owner.receive() == []
    assert owner.receive(PI, seconds=10) + owner.receive() == [RESOLVED]


@pytest.mark.parametrize(("final", "last"), [((PI,), []), ((), [RESOLVED])])
def test_flapping_is_damped_and_the_final_state_is_sent(final, last):
    owner = Owner()
    titles = [title for _ in range(20) for title in owner.receive(PI) + owner.receive()]
    assert titles == [NEW, RESOLVED, NEW]
    assert owner.receive(*final, seconds=4000) == last


@pytest.mark.parametrize("hidden", [{"is_silenced": True}, {"folded_into": "cause"}, {"severity": "Info"}])
def test_hidden_problem_is_neither_new_nor_resolved(hidden):
    owner = Owner()
    assert owner.receive(listed("pi", "UnderVoltage", **hidden)) == []
    assert owner.receive(listed("pi", "UnderVoltage")) == [NEW]
    assert (
        owner.receive(listed("pi", "UnderVoltage", **hidden)) + owner.receive(listed("pi", "UnderVoltage"))
        == []
    )
    assert owner.receive() == [RESOLVED]


def test_incomplete_list_resolves_nothing():
    owner = Owner()
    assert owner.receive(PI, PENDING) == [NEW]
    assert owner.receive(PENDING, seconds=1000) + owner.receive(seconds=50) == []
    assert owner.receive() == [RESOLVED]


@pytest.mark.parametrize(
    ("problem", "obstacle"),
    [
        (listed("pi", "UnderVoltage"), PI),
        (listed("web", "CrashLoopBackOff", namespace="joe"), listed("", "TooManyProblems", namespace="joe")),
    ],
)
def test_problem_is_not_resolved_while_it_cannot_be_listed(problem, obstacle):
    owner = Owner()
    assert owner.receive(problem) == [NEW]
    assert owner.receive(obstacle) == [NEW]
    assert owner.receive() == ["farm: 2 resolved problems"]


def test_constant_changes_are_throttled_but_still_sent():
    owner = Owner()
    titles = [title for number in range(120) for title in owner.receive(listed(f"pi{number}"), seconds=30)]
    assert 10 < len(titles) <= 16


def test_one_namespace_cannot_displace_other_problems(monkeypatch):
    monkeypatch.setattr(plan, "MAX_RECORDS", 101)
    owner = Owner()
    flood = [listed(f"web{number}", namespace="joe") for number in range(110)]
    assert owner.receive(*flood) == ["farm: 100 new problems"]
    assert owner.receive(*flood, PI, listed("beyond-the-limit")) == [NEW]


@pytest.mark.parametrize(("offline", "titles"), [("pi", []), ("other", [RESOLVED])])
def test_problem_of_a_workload_is_not_resolved_while_its_node_is_offline(offline, titles):
    owner = Owner()
    assert owner.receive(listed("web", "CrashLoopBackOff", namespace="shop", nodes=("pi",))) == [NEW]
    assert owner.receive(listed(offline, is_silenced=True)) == titles


@pytest.mark.parametrize("kind", ["Service", "Volume"])
def test_problem_of_an_object_is_not_resolved_while_an_outage_affects_it(kind):
    owner = Owner()
    subject = Subject(kind=kind, namespace="shop", name="web")
    assert owner.receive(listed("web", "Failed", namespace="shop", subject=subject)) == [NEW]
    assert owner.receive(listed("pi", is_silenced=True, affects=(subject,))) == []
    assert owner.receive() == [RESOLVED]
