"""Filter and validate the results of modules, because a compromised host can return anything."""

import re

import yaml  # noqa: TID251 - the control node has Ansible's PyYAML, but it may not have edgekube

INTERPRETER = "discovered_interpreter_python"
"""The only fact that Ansible itself adds to a result. It removes this fact from what the host returns."""
FINGERPRINT = r"([0-9a-f]{64})?"
NAME = r"[\w.-]{0,253}"
MAX_IMAGES = 256
"""The limit on the imported image archives of a host. The playbook runs one task for each of them."""
MAX_CONFIG_DEPTH = 16
PATTERNS = {
    "architecture": r"[a-z0-9-]{1,64}",
    "release": r"[a-z0-9-]{0,64}",
    "version": r"[\w.+~:-]{0,128}",
    "config": r"(?s).{0,65536}",
    "cluster_keys": r"[a-z0-9 -]{0,4096}",
    "data_dir": r"/.{0,4095}",
    "server_of": FINGERPRINT,
    "node_of": FINGERPRINT,
    "node_name": NAME,
    "join_code": r"([A-Z2-9]{4}-[A-Z2-9]{4})?",
    "join_status": r"[ -~\n]{0,65536}",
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
    validity["images"] = (
        isinstance(images, list) and len(images) <= MAX_IMAGES and all(map(_is_file_name, images))
    )
    validity["config"] = validity["config"] and _is_plain_yaml(facts["config"])
    if invalid := [name for name, is_valid in validity.items() if not is_valid]:
        raise ValueError(
            f"The host reported an invalid value for {', '.join(invalid)}. It may be damaged or compromised. "
            "Inspect it, or exclude it with --limit."
        )
    return {name: facts[name] for name in validity}


def _is_file_name(value):
    return _matches(r"[^/]{1,255}", value) and value not in {".", ".."}


def _is_plain_yaml(text):
    """Return whether the control node can safely load a YAML text.

    Aliases can expand a few hundred bytes to gigabytes, and deep nesting can overflow the stack of the
    parser. This check only reads the parser's events, so it builds no values.
    """
    depth = 0
    try:
        for event in yaml.parse(text, Loader=yaml.SafeLoader):
            depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
            has_tags = getattr(event, "tag", None) or getattr(event, "tags", None)
            if isinstance(event, yaml.AliasEvent) or has_tags or depth > MAX_CONFIG_DEPTH:
                return False
    except yaml.YAMLError:
        return False
    return True


def _matches(pattern, value):
    return isinstance(value, str) and re.fullmatch(pattern, value, re.ASCII) is not None
