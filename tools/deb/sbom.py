"""Describe the contents of a package as a CycloneDX 1.6 software bill of materials (SBOM).

The list is read from the package's own files. Libraries that the package only depends on, such as glibc, are
not listed, because dpkg already tracks them.
"""

import json
import re
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from typing import Any
from urllib.parse import quote

from packaging.utils import canonicalize_name

from tools.deb.runtime import RELEASE, DebianPackage

Component = dict[str, Any]
STATICALLY_LINKED = {
    "aiohttp": ("llhttp",),
    "google-re2": ("abseil-cpp", "re2"),
    "uvloop": ("libuv",),
    "zlib-ng": ("zlib-ng",),
}
"""Native libraries inside Python libraries that publish no SBOM. Their versions are not recorded anywhere."""
STATICALLY_LINKED_IN_WHEELS = {"cffi": ("libffi",), "pyyaml": ("libyaml",)}
"""Native libraries that are linked statically only in wheels.

Cross-compiled modules use Debian's shared libraries instead.
"""
WEB_LIBRARIES = "edgekube/server/dashboards/web/static/vendor"


def describe(
    site: Path, debian: Sequence[DebianPackage], *, version: str, architecture: str, compiled: Sequence[str]
) -> dict[str, Any]:
    """Return the SBOM as a JSON object.

    Args:
        site: The package's site-packages directory.
        debian: The Debian packages whose files the package contains.
        version: The package's version.
        architecture: The package's Debian architecture.
        compiled: The Python libraries that were compiled instead of installed from a wheel.
    """
    components = [
        _library(
            package.name,
            version=package.version,
            purl=f"pkg:deb/debian/{package.name}@{quote(package.version)}?arch={architecture}&distro={RELEASE}",
        )
        for package in debian
    ]
    components += [
        _python_library(folder, compiled)
        for folder in sorted(site.glob("*.dist-info"))
        if not folder.name.startswith("edgekube-")
    ]
    components += [_library(notice.stem) for notice in sorted((site / WEB_LIBRARIES).glob("*.LICENSE"))]
    subject = {
        "type": "application",
        "name": "edgekube",
        "version": version,
        "licenses": [{"expression": "Apache-2.0"}],
        "properties": [{"name": "edgekube:architecture", "value": architecture}],
    }
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": subject},
        "components": components,
    }


def _library(name: str, **fields: Any) -> Component:
    return {"type": "library", "name": name, **{key: value for key, value in fields.items() if value}}


def _python_library(folder: Path, compiled: Sequence[str]) -> Component:
    fields = metadata.Distribution.at(folder).metadata
    name = canonicalize_name(fields["Name"])
    linked = STATICALLY_LINKED.get(name, ())
    if name not in compiled:
        linked += STATICALLY_LINKED_IN_WHEELS.get(name, ())
    return _library(
        name,
        version=fields["Version"],
        purl=f"pkg:pypi/{name}@{quote(fields['Version'])}",
        licenses=_licenses(fields),
        components=[*map(_library, linked), *_published_components(folder)],
    )


def _licenses(fields: metadata.PackageMetadata) -> list[dict[str, Any]]:
    if expression := fields.get("License-Expression"):
        return [{"expression": expression}]
    # The older field often contains the whole text of the license.
    if re.fullmatch(r".{1,60}", name := fields.get("License", "")):
        return [{"license": {"name": name}}]
    classifiers = [each for each in fields.get_all("Classifier", []) if each.startswith("License ::")]
    return [{"license": {"name": each.rpartition(":: ")[2]}} for each in classifiers]


def _published_components(folder: Path) -> list[Component]:
    """Return the components in a wheel's own SBOMs (PEP 770), such as OpenSSL and Rust crates."""
    found = {}
    for file in sorted(folder.glob("sboms/*.json")):
        for each in json.loads(file.read_text()).get("components", ()):
            details = {key: each.get(key) for key in ("version", "purl", "licenses")}
            found[each["name"], each.get("version")] = _library(each["name"], **details)
    return list(found.values())
