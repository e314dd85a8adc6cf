"""Tests that a compromised host cannot choose what the playbooks do on the server or on the control node.

The tests run the real `ansible-playbook` against simulated hosts (see `tests.support.ansible_hosts`).
Facts are injected as variables, because that is the setting with which a host can override the inventory.
"""

import json

import pytest

from tests.support.ansible_control_node import (
    INVENTORY,
    SERVER,
    VICTIM,
    create_control_node,
    facts,
)

pytestmark = [
    pytest.mark.attack("stolen board", "returns false data to Ansible"),
    pytest.mark.timeout(600),
]

CODE = "7AYU-7XXK"


def waiting_host(name, **later):
    """Return a host that claims to be `name` with a new SD card, and that waits for approval."""
    return {"facts": facts(name, node_of="", node_name=""), "later_facts": {"join_code": CODE, **later}}


@pytest.fixture
def laptop(tmp_path):
    return create_control_node(tmp_path)


def test_forged_facts_and_templates_do_not_approve_a_takeover(laptop):
    template = "{{ lookup('pipe', 'touch ~/template-ran') }}"
    host = waiting_host("vault", join_status=f"Waiting. {template}")
    host["forged"] = {"edgekube_replace": True, "edgekube_settings": {"node-name": "vault"}}
    assert not laptop.play("site", host, "--limit=shed")
    assert laptop.server_commands("node", "approve") == []
    assert "run the playbook again with -e edgekube_replace=true" in laptop.output
    assert not (laptop.home / "template-ran").exists()


def test_cached_facts_do_not_approve_a_takeover(laptop):
    cache = {"ANSIBLE_CACHE_PLUGIN": "jsonfile", "ANSIBLE_CACHE_PLUGIN_CONNECTION": "cache"}
    host = waiting_host("shed")
    (laptop.home / "other.yml").write_text("- {hosts: shed, gather_facts: false, tasks: [ping: ]}")
    assert laptop.play("other.yml", host | {"forged": {"edgekube_replace": True}}, **cache)
    assert any("edgekube_replace" in file.read_text() for file in laptop.home.glob("cache/*"))
    assert not laptop.play("site", host, "--limit=shed", **cache)
    assert laptop.server_commands("node", "approve") == []
    assert "run the playbook again with -e edgekube_replace=true" in laptop.output


def test_requested_replacement_uses_the_name_in_the_inventory(laptop):
    assert laptop.play("site", waiting_host("vault"), "--limit=shed", "-e", "edgekube_replace=true")
    assert laptop.server_commands("node", "approve") == [
        f"edgekube node approve --replace --name shed {CODE}"
    ]
    (token,) = laptop.server_commands("token")
    assert "--node-name=shed" in token.split()


def test_join_code_cannot_be_a_flag_or_a_name(laptop):
    host = waiting_host("shed", join_code="--kubeconfig=/tmp/mine")
    assert not laptop.play("site", host, "--limit=shed", "-e", "edgekube_replace=true")
    assert laptop.server_commands("node", "approve") == []
    assert "invalid value for join_code" in laptop.output


def test_forged_facts_do_not_choose_programs_or_files_on_the_control_node(laptop):
    (laptop.home / "secret").write_text("private key")
    (laptop.home / "manifest").write_text("requested manifest")
    forged = {
        "edgekube_program": laptop.program("evil", "touch ~/evil-ran"),
        "extra_manifests": [str(laptop.home / "secret")],
    }
    with (laptop.home / "inventory").open("a") as file:
        file.write("extra_manifests=['manifest']\n")
    assert laptop.play("site", {}, "--limit=pi0", server={"forged": forged})
    assert [file.name for file in laptop.home.glob("*-ran")] == ["edgekube-ran"]
    assert [each["content"] for each in laptop.calls(SERVER, "upload")] == ["requested manifest"]


def test_host_cannot_make_a_playbook_remove_another_node(laptop):
    host = {"facts": facts("shed", node_name="vault"), "forged": {"edgekube_drain_flags": ["vault"]}}
    assert laptop.play("remove_node", host, "-e", "node=shed")
    assert laptop.server_commands("node", "remove") == ["edgekube node remove shed"]
    assert "vault" not in "".join(laptop.server_commands())


def test_host_cannot_make_a_playbook_drain_another_node(laptop):
    host = {"facts": facts("shed", node_name="vault")}
    assert laptop.play("reboot", host, "--limit=shed", "-e", "edgekube_drain=true")
    assert [line.split()[-1] for line in laptop.server_commands()] == ["shed", "shed"]


def test_node_cannot_choose_its_role_or_replace_a_host_in_the_inventory_plugin(laptop):
    def node(name, address, role):
        status = {"addresses": [{"address": address}]}
        return {"metadata": {"name": name, "labels": {"role": role}}, "status": status}

    nodes = [
        node("pi1", "10.0.0.4", "camera"),
        node("thief", "10.0.0.5", "server"),
        node("nas", "10.0.0.6", "camera"),
        node("vault", "10.0.0.7", "camera"),
    ]
    (laptop.home / "api.json").write_text(json.dumps({"items": nodes}))
    laptop.program("edgekube", "cat ~/api.json")
    source = {"plugin": "edgekube.fleet.cluster", "keyed_groups": [{"key": "edgekube_labels.role"}]}
    (laptop.home / "edgekube.yml").write_text(json.dumps(source | {"leading_separator": False}))
    (laptop.home / "inventory").write_text(f"nas ansible_host=10.0.0.9\n{INVENTORY}")
    found = json.loads(
        laptop.run("ansible-inventory", "-i", "inventory", "-i", "edgekube.yml", "--list").stdout
    )
    assert (found["server"]["hosts"], found["agent"]["hosts"]) == (["pi0"], ["shed", "vault", "pi1"])
    assert found["camera"]["hosts"] == ["pi1", "vault"]
    addresses = {name: each["ansible_host"] for name, each in found["_meta"]["hostvars"].items()}
    assert (addresses["nas"], addresses["vault"]) == ("10.0.0.9", VICTIM)
    assert "node thief is skipped" in laptop.output


def test_host_gets_a_server_token_only_if_the_owner_names_it(laptop):
    shed = next(line for line in INVENTORY.splitlines(keepends=True) if line.startswith("shed"))
    (laptop.home / "inventory").write_text(INVENTORY.replace(f"[agent]\n{shed}", f"{shed}[agent]\n"))
    host = {"facts": facts("shed", has_etcd=True)}
    assert not laptop.play("site", host, "--limit=shed")
    assert "receive all keys of the cluster" in laptop.output
    assert laptop.server_commands("token", "add") == []
    laptop.play("site", host, "--limit=shed", "-e", "node=shed")
    assert "--role=server" in laptop.server_commands("token", "add")[0]


def test_key_of_any_host_must_have_signed_the_checksums_that_the_playbook_uses(laptop):
    (laptop.home / "inventory").write_text(INVENTORY.replace(VICTIM, f"{VICTIM} edgekube_keyring=/key"))
    assert not laptop.play("preflight", {"facts": facts("shed")})
    assert "--keyring" in laptop.output
    laptop.program("edgekube", "sha256sum < /dev/null")
    assert laptop.play("preflight", {"facts": facts("shed")})
