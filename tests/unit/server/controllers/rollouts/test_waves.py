"""Tests how nodes are assigned to waves."""

import pytest

from edgekube.api.kinds.edgekube_rollouts_v1 import Wave
from edgekube.api.types import meta_v1
from edgekube.server.controllers.rollouts.waves import Candidate, assign_waves

WAVES = (Wave(name="canary", nodes=1), Wave(name="early", nodes="30%"), Wave(name="rest"))


def fleet(**changes):
    plain = Candidate(name="", labels={}, is_usable=True, has_started=False, wave="")
    return [plain._replace(name=name, **changes.get(name, {})) for name in "abcde"]


@pytest.mark.parametrize(
    ("changes", "current", "expected"),
    [
        pytest.param({}, 0, "ceerr", id="percentage rounds up"),
        pytest.param(
            {"a": {"is_usable": False, "wave": "canary"}}, 0, "rceer", id="offline member is replaced"
        ),
        pytest.param({"a": {"is_usable": False, "has_started": True}}, 0, "ceerr", id="started member stays"),
        pytest.param({"e": {"wave": "canary"}}, 0, "eerrc", id="member keeps its place"),
        pytest.param(
            {"d": {"has_started": True}, "e": {"has_started": True}}, 0, "eercc", id="updated nodes join"
        ),
        pytest.param({}, 1, "eerrr", id="finished wave takes no new member"),
        pytest.param({"b": {"wave": "canary"}}, 3, "rcrrr", id="complete rollout"),
    ],
)
def test_assignment(changes, current, expected):
    assigned = assign_waves(WAVES, fleet(**changes), current=current)
    assert "".join(assigned[name][0] for name in "abcde") == expected


def test_percentage_refers_to_the_selected_nodes():
    selector = meta_v1.LabelSelector(match_labels={"ring": "lab"})
    waves = (Wave(name="lab", node_selector=selector, nodes="50%"), Wave(name="rest"))
    nodes = fleet(**{name: {"labels": {"ring": "lab"}} for name in "de"})
    assigned = assign_waves(waves, nodes, current=0)
    assert [name for name, wave in assigned.items() if wave == "lab"] == ["d"]


def test_first_wave_that_matches_no_node_takes_one_usable_node():
    selector = meta_v1.LabelSelector(match_labels={"ring": "tpyo"})
    waves = (
        Wave(name="canary", node_selector=selector),
        Wave(name="early", node_selector=selector),
        Wave(name="rest"),
    )
    assigned = assign_waves(waves, fleet(a={"is_usable": False}), current=0)
    assert "".join(assigned[name][0] for name in "abcde") == "rcrrr"


@pytest.mark.parametrize(
    ("offline", "started", "expected"),
    [
        pytest.param("a", "", "ab", id="one online member is enough"),
        pytest.param("ab", "", "ae", id="stand-in comes from the next wave"),
        pytest.param("", "e", "ae", id="returning members do not enlarge the wave"),
        pytest.param("abe", "e", "ce", id="last free place is used"),
        pytest.param("abce", "ce", "ce", id="no place is left"),
        pytest.param("abcde", "", "ab", id="no node is online"),
    ],
)
def test_offline_first_wave_gets_a_stand_in_and_keeps_its_size(offline, started, expected):
    rings = {"a": "canary", "b": "canary", "e": "early"}
    waves = [
        Wave(name=ring, node_selector=meta_v1.LabelSelector(match_labels={"ring": ring}))
        for ring in ("canary", "early")
    ]
    nodes = [
        Candidate(
            name,
            {"ring": rings.get(name, "")},
            is_usable=name not in offline,
            has_started=name in started,
            wave="",
        )
        for name in "abcde"
    ]
    assigned = assign_waves([*waves, Wave(name="rest")], nodes, current=0)
    assert {name for name, wave in assigned.items() if wave == "canary"} == set(expected)


def test_started_node_takes_only_one_place():
    assigned = assign_waves(WAVES[1:], fleet(a={"has_started": True}), current=0)
    assert [name for name, wave in assigned.items() if wave == "early"] == ["a", "b"]


def test_stand_in_keeps_its_place_so_that_no_second_node_gets_the_update():
    selector = meta_v1.LabelSelector(match_labels={"ring": "lab"})
    waves = (Wave(name="lab", node_selector=selector), Wave(name="rest"))
    assigned = assign_waves(waves, fleet(d={"wave": "lab"}), current=0)
    assert [name for name, wave in assigned.items() if wave == "lab"] == ["d"]


@pytest.mark.parametrize(("wave_of_a", "expected"), [("canary", "crrrr"), ("", "lrrrr")])
def test_empty_later_wave_gets_a_stand_in_only_if_the_earlier_waves_have_no_node_left(wave_of_a, expected):
    lab = Wave(name="lab", node_selector=meta_v1.LabelSelector(match_labels={"ring": "lab"}))
    assigned = assign_waves((WAVES[0], lab, WAVES[-1]), fleet(a={"wave": wave_of_a}), current=1)
    assert "".join(assigned[name][0] for name in "abcde") == expected


def test_only_a_broken_node_takes_the_place_of_one_that_awaits_its_repair():
    labels = {"wave": "pilot"}
    waves = [
        Wave(name="pilot", nodes=2, node_selector=meta_v1.LabelSelector(match_labels=labels)),
        Wave(name="rest"),
    ]
    other = Candidate(name="a", labels={}, is_usable=True, has_started=False, wave="")
    nodes = [
        other,
        other._replace(name="b", needs_repair=True),
        other._replace(name="c", labels=labels, is_usable=False, awaits_repair=True),
        other._replace(name="d", labels=labels),
    ]
    assert assign_waves(waves, nodes, current=0) == {"a": "rest", "b": "pilot", "c": "rest", "d": "pilot"}


@pytest.mark.parametrize("has_started", [False, True])
def test_node_that_has_begun_takes_only_one_place(has_started):
    nodes = fleet(a={"has_begun": True, "has_started": has_started})
    assigned = assign_waves((Wave(name="canary", nodes=2), Wave(name="rest")), nodes, current=0)
    assert [name for name, wave in assigned.items() if wave == "canary"] == ["a", "b"]


def test_wave_without_places_stays_empty_if_no_node_has_begun():
    waves = (Wave(name="canary", nodes=1), Wave(name="empty", nodes=0), Wave(name="rest"))
    assert "empty" not in assign_waves(waves, fleet(), current=0).values()
