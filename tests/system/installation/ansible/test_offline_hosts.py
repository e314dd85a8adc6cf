"""Tests how the playbooks treat agents that are offline, with the real Ansible and simulated hosts."""

import json

import pytest

from tests.support.ansible_control_node import HOSTILE as SHED
from tests.support.ansible_control_node import INVENTORY, create_control_node, facts
from tests.support.ansible_control_node import VICTIM as VAULT

pytestmark = pytest.mark.timeout(600)

SKIPPED = "were skipped: shed."
AGENTS_ONLY = ("--limit=agent", "-e", "edgekube_reconnect_seconds=0")
REMOTE_INVENTORY = f"{INVENTORY}[agent:vars]\nedgekube_tunnel=True\n"


@pytest.fixture
def laptop(tmp_path):
    """Return a control node with a new version. The agent `shed` is changed before the agent `vault`."""
    control_node = create_control_node(tmp_path)
    (tmp_path / "inventory").write_text(REMOTE_INVENTORY)
    (tmp_path / "bundle/edgekube_1_arm64.deb").rename(tmp_path / "bundle/edgekube_2_arm64.deb")
    return control_node


def shed(**behavior):
    return {"facts": facts("shed"), **behavior}


def change_vault_first(laptop):
    (laptop.home / "inventory").write_text(f"[agent]\nvault\n{REMOTE_INVENTORY}")


@pytest.mark.parametrize(
    ("playbook", "offline_from", "last_module"),
    [
        ("site", "board_facts", "services"),
        ("reboot", "board_facts", "find"),
        ("reboot", "command", "find"),
    ],
)
def test_playbook_skips_and_lists_an_offline_agent(laptop, playbook, offline_from, last_module):
    assert laptop.play(playbook, shed(offline_from=offline_from), *AGENTS_ONLY)
    assert SKIPPED in laptop.output
    assert laptop.calls(VAULT, last_module)


def test_agent_that_is_reached_directly_is_not_skipped(laptop):
    (laptop.home / "inventory").write_text(INVENTORY)
    assert not laptop.play("site", shed(offline_from="board_facts"))
    assert "UNREACHABLE" in laptop.output


def test_agent_that_disappears_during_its_change_stops_the_playbook_unless_another_has_finished(laptop):
    assert not laptop.play("site", shed(offline_from="services"), *AGENTS_ONLY)
    assert "went offline while the playbook changed them: shed." in laptop.output
    assert not laptop.calls(VAULT, "services")

    change_vault_first(laptop)
    assert laptop.play("site", shed(offline_from="services"), *AGENTS_ONLY)
    assert SKIPPED in laptop.output


def test_refused_login_and_offline_server_stop_the_playbook(laptop):
    assert not laptop.play("site", shed(offline_from="board_facts", ssh_error="Permission denied"))
    assert "[shed]: UNREACHABLE" in laptop.output
    assert not laptop.play("site", shed(), server={"offline_from": "board_facts"})
    assert "[pi0]: UNREACHABLE" in laptop.output
    assert not laptop.calls(VAULT, "services")


def test_upgrade_needs_no_agent_but_refuses_unsigned_packages_and_a_limit(laptop):
    server = {"results": {"upgrade_plan": [{"needs_rollout": True}]}}
    assert not laptop.play("upgrade", shed(), server=server)
    assert "is not signed" in laptop.output
    for name in ("SHA256SUMS", "SHA256SUMS.sig", "edgekube_2_armhf.deb"):
        (laptop.home / "bundle" / name).touch()
    assert not laptop.play("upgrade", shed(), "--limit=pi0", server=server)
    assert "accepts no --limit" in laptop.output
    assert laptop.play("upgrade", shed(), server=server)
    assert laptop.server_commands() == [
        "edgekube node upgrade --timeout=300s edgekube_2_arm64.deb edgekube_2_armhf.deb"
    ]
    assert not laptop.calls(SHED, "board_facts")


@pytest.mark.parametrize(
    ("settings", "is_accepted"),
    [
        ({"profile": "hardened"}, False),
        ({"ssh-ports": 2222}, False),
        ({"profile": "hardened", "ssh-ports": [22, 2222]}, True),
    ],
)
def test_settings_that_close_the_tunnel_are_refused(laptop, settings, is_accepted):
    variables = json.dumps({"edgekube_settings": settings})
    assert laptop.play("preflight", shed(), "--limit=shed", "-e", variables) == is_accepted
    assert ("Add ssh-ports: 22 to" in laptop.output) != is_accepted
