"""A module that gathers facts about a host and its edgekube installation."""

import hashlib
import json
import re
import ssl
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.program import output_of

DOCUMENTATION = """
module: board_facts
short_description: Gather facts about edgekube on a host
description:
  - Sets C(ansible_facts.edgekube). It works before edgekube is installed, and reads no secret.
  - A compromised host can report any value, so never use these facts to select a node.
author: The edgekube authors
options:
  data_dir:
    description: The data directory to use if the host's configuration file does not set one.
    type: path
    default: /var/lib/edgekube
"""
EXAMPLES = """
- name: Gather facts about edgekube
  edgekube.fleet.board_facts:
"""
RETURN = """
ansible_facts:
  description: The facts, under the key C(edgekube). A value that does not apply to the host is an empty
    string.
  returned: success
  type: dict
  contains:
    architecture: {description: The dpkg architecture., type: str}
    release: {description: Code name of the distribution., type: str}
    version: {description: The version of the installed package., type: str}
    has_etcd: {description: Whether etcd is installed., type: bool}
    config: {description: The contents of the configuration file., type: str}
    cluster_keys: {description: The settings that C(edgekube node config) has changed., type: str}
    data_dir: {description: The data directory., type: str}
    server_of: {description: The hash of the first CA of the cluster that this host serves., type: str}
    server_is_running: {description: Whether the server's systemd unit is active., type: bool}
    node_of: {description: The hash of the first CA of the cluster that the agent has joined., type: str}
    node_name: {description: The name with which the host claims to have joined., type: str}
    join_code: {description: The code that the agent shows while it waits for approval., type: str}
    join_status: {description: The reason why the agent has not joined., type: str}
    images: {description: Checksums of the image archives that the collection has imported., type: list}
"""
CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


def read(path):
    """Return the text of a file, or "" if the file does not exist."""
    try:
        return Path(path).read_text(encoding="utf-8")
    except FileNotFoundError:
        return ""


def search(pattern, text):
    """Return the first capture group of the first matching line, or "" if no line matches."""
    found = re.search(pattern, text, re.MULTILINE)
    return found[1].strip("\"'") if found else ""


def fingerprint(path):
    """Return the hash of the first CA of the cluster whose CA is in `path`, or "" if the file is missing.

    Unlike the current CA, the first one is the same on hosts that have and have not followed a CA rotation.
    The history file lists the newest CA first (see `edgekube.config.joining.authority_history`).
    """
    current = read(path).partition("# crc32:")[0].strip()
    if not current:
        return ""
    history = CERTIFICATE.findall(read(path.with_name(f"{path.stem}-history.crt")))
    first = history[-1] if current in history else current
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(first)).hexdigest()


def cluster_keys():
    """Return the names of the settings that the cluster has changed on this host, separated by spaces."""
    try:
        journal = json.loads(read("/var/lib/edgekube-upgrade/host-changes.json"))
        entries = journal["entries"].values()
    except (ValueError, KeyError):
        return ""
    keys = {key for each in entries if each["state"] != "failed" for key in each.get("keys", ())}
    return " ".join(sorted(keys.union(journal.get("earlier_keys", ()))))


def main():
    """Run the module."""
    module = AnsibleModule(
        {"data_dir": {"type": "path", "default": "/var/lib/edgekube"}}, supports_check_mode=True
    )
    if not module.get_bin_path("dpkg") or not Path("/run/systemd/system").is_dir():
        module.fail_json(msg="edgekube needs Raspberry Pi OS, Debian or Ubuntu, booted with systemd")
    config = read("/etc/edgekube/config.yaml")
    data = Path(search(r"^data-dir: (.+)", config) or module.params["data_dir"])
    # The file's second line is a checksum.
    membership = json.loads(read(data / "agent/membership.json").partition("\n")[0] or "{}")
    join_status = json.loads(read(data / "agent/join-status.json") or "{}")
    _, package, _ = module.run_command(["dpkg-query", "--status", "edgekube"])
    facts = {
        "architecture": output_of(module, ["dpkg", "--print-architecture"]).strip(),
        "release": search(r"^VERSION_CODENAME=(.+)", read("/etc/os-release")),
        "version": search(r"^Version: (.+)", package) if " ok installed" in package else "",
        "has_etcd": bool(module.get_bin_path("etcd")),
        "config": config,
        "cluster_keys": cluster_keys() if membership else "",
        "data_dir": str(data),
        "server_of": fingerprint(data / "server/tls/server-ca.crt"),
        "server_is_running": not module.run_command(["systemctl", "is-active", "edgekube-server"])[0],
        "node_of": fingerprint(data / "agent/tls/server-ca.crt") if membership else "",
        "node_name": membership.get("nodeName", ""),
        "join_code": next(iter(join_status.get("codes", ())), ""),
        "join_status": re.sub(r"[^ -~\n]", "?", join_status.get("text", "")),
        "images": sorted(file.name for file in data.glob("agent/imported/*")),
    }
    module.exit_json(changed=False, ansible_facts={"edgekube": facts})


if __name__ == "__main__":
    main()
