"""Parses the short notation for PolicyRules that the tables of default roles use.

A resource rule lists verbs, API groups and resources, as in `get,list apps deployments,replicasets`. An
optional fourth field lists resource names. The name `core` stands for the core API group, and `a+b` stands
for two groups. A rule for URL paths has two fields, as in `get /metrics`.

The functions in this module do no I/O.
"""

from edgekube.api.types.rbac_v1 import PolicyRule

CORE = "core"
VERB_SETS = {
    "READ": "get,list,watch",
    "WRITE": "create,delete,deletecollection,patch,update",
    "ALL": "create,delete,deletecollection,get,list,patch,update,watch",
    "EVENTS": "create,patch,update",
}


def rules(*texts: str) -> tuple[PolicyRule, ...]:
    """Parse each line of the given texts as one PolicyRule."""
    return tuple(_rule(line.split()) for text in texts for line in text.strip().splitlines())


def _rule(fields: list[str]) -> PolicyRule:
    verbs = tuple(VERB_SETS.get(fields[0], fields[0]).split(","))
    if len(fields) == 2:
        return PolicyRule(verbs=verbs, non_resource_urls=tuple(fields[1].split(",")))
    groups = tuple("" if group == CORE else group for group in fields[1].split("+"))
    names = tuple(fields[3].split(",")) if len(fields) == 4 else ()
    return PolicyRule(
        verbs=verbs, api_groups=groups, resources=tuple(fields[2].split(",")), resource_names=names
    )
