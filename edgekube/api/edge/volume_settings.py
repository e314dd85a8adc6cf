"""Parses the settings for standby copies, from a StorageClass's parameters or a claim's annotations."""

from collections.abc import Iterator, Mapping
from difflib import get_close_matches

from edgekube.lib.formats.duration import parse_duration

PROVISIONERS = frozenset({"edgekube.io/local-path", "rancher.io/local-path"})
"""The names of the local-path provisioner. StorageClasses written for k3s use the second one."""
PATH_PARAMETERS = ("path", "nodePath")
"""The StorageClass parameters that set the parent directory. Rancher's provisioner uses the second one."""
ANNOTATIONS = {
    "copies": "edgekube.io/copies",
    "copyInterval": "edgekube.io/copy-interval",
    "maxCopyAge": "edgekube.io/max-copy-age",
}
"""The annotation with which a claim overrides each parameter of its StorageClass."""
ALLOW_CONVERSION = "edgekube.io/allow-conversion"
"""With the value "true", the pods of a claim may be stopped to move their data into disk images."""
DELETION_WARNING = (
    "In a protected volume, deleted files free their space only after some minutes. An app that deletes its "
    "oldest files until there is room then deletes all of them, so give it a limit by size or age."
)
PARAMETERS = (*PATH_PARAMETERS, *ANNOTATIONS)
DEFAULTS = {"copies": 1, "copyInterval": 300, "maxCopyAge": 0}
MAX_COPIES = 5
_LONGEST = {"copyInterval": "168h", "maxCopyAge": "8760h"}
_DOMAIN = "edgekube.io"


def parse_setting(parameter: str, text: str) -> int:
    """Return a number of copies or of seconds. Raise ValueError with the rule if the text is invalid."""
    if parameter == "copies":
        if text not in map(str, range(1, MAX_COPIES + 1)):
            raise ValueError(f"must be a number from 1 to {MAX_COPIES}, got {text!r}")
        return int(text)
    rule = f"must be a duration between 10s and {_LONGEST[parameter]}, got {text!r}"
    try:
        seconds = parse_duration(text)
    except ValueError as error:
        raise ValueError(rule) from error
    if not parse_duration("10s") <= seconds <= parse_duration(_LONGEST[parameter]):
        raise ValueError(rule)
    return int(seconds)


def _invalid(parameter: str, text: str | None, *, field: str) -> Iterator[str]:
    if text is not None:
        try:
            parse_setting(parameter, text)
        except ValueError as error:
            yield f"{field} {error}"


def invalid_parameters(parameters: Mapping[str, str]) -> Iterator[str]:
    """Describe each invalid value in a local-path StorageClass."""
    for name in ANNOTATIONS:
        yield from _invalid(name, parameters.get(name), field=f"parameters.{name}")


def parameter_mistakes(parameters: Mapping[str, str]) -> Iterator[str]:
    """Describe each unknown or invalid parameter of a local-path StorageClass."""
    # Classes from k3s may have a pathPattern, which only names the directory.
    for name in sorted(parameters.keys() - {*PARAMETERS, "pathPattern"}):
        yield f"The parameter {name} is not one of {', '.join(PARAMETERS)}."
    yield from invalid_parameters(parameters)


def annotation_mistakes(annotations: Mapping[str, str]) -> Iterator[str]:
    """Describe each misspelled or invalid annotation of a claim."""
    by_name = {key.rpartition("/")[2]: key for key in ANNOTATIONS.values()}
    for key in sorted(annotations.keys() - by_name.values()):
        domain, _, name = key.lower().rpartition("/")
        if get_close_matches(domain or _DOMAIN, [_DOMAIN], cutoff=0.75):
            for match in get_close_matches(name, by_name, n=1, cutoff=0.6 if domain else 0.9):
                yield f"{key} is not known. Did you mean the annotation {by_name[match]}?"
    for parameter, key in ANNOTATIONS.items():
        yield from _invalid(parameter, annotations.get(key), field=key)
