"""Filter and validate the results of modules, because a compromised host can return anything."""

import re

INTERPRETER = "discovered_interpreter_python"
"""The only fact that Ansible itself adds to a result. It removes this fact from what the host returns."""
FINGERPRINT = r"([0-9a-f]{64})?"
NAME = r"[\w.-]{0,253}"
PATTERNS = {
    "architecture": r"[a-z0-9-]+",
    "release": r"[a-z0-9-]*",
    "version": r"[\w.+~:-]*",
    "config": r"(?s).{0,65536}",
    "data_dir": r"/.*",
    "server_of": FINGERPRINT,
    "node_of": FINGERPRINT,
    "node_name": NAME,
    "join_code": r"([A-Z2-9]{4}-[A-Z2-9]{4})?",
    "join_status": r"[ -~\n]*",
}


def without_facts(result):
    """Return a module's result without the facts that the host has supplied."""
    safe = dict(result)
    facts = safe.pop("ansible_facts", None) or {}
    return safe | ({"ansible_facts": {INTERPRETER: facts[INTERPRETER]}} if INTERPRETER in facts else {})


def checked_facts(result):
    """Return the documented facts from a result of the module `board_facts`.

    Raises:
        ValueError: A fact is missing or has the wrong form.
    """
    facts = (result.get("ansible_facts") or {}).get("edgekube") or {}
    validity = {name: _matches(pattern, facts.get(name)) for name, pattern in PATTERNS.items()}
    validity |= {name: isinstance(facts.get(name), bool) for name in ("has_etcd", "server_is_running")}
    images = facts.get("images")
    validity["images"] = isinstance(images, list) and all(_matches(r"[^/]+", each) for each in images)
    if invalid := [name for name, is_valid in validity.items() if not is_valid]:
        raise ValueError(
            f"The host reported an invalid value for {', '.join(invalid)}. It may be damaged or compromised. "
            "Inspect it, or exclude it with --limit."
        )
    return {name: facts[name] for name in validity}


def _matches(pattern, value):
    return isinstance(value, str) and re.fullmatch(pattern, value, re.ASCII) is not None
