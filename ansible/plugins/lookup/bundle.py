"""A lookup plugin that finds the files that a host needs in a bundle."""

from pathlib import Path

from ansible.errors import AnsibleError

from ansible.plugins.lookup import LookupBase

from ..plugin_utils.bundle import select

DOCUMENTATION = """
name: bundle
short_description: Find what a host needs in a bundle of edgekube
description:
  - Fails if the bundle has no package, or no dependencies, for the host.
author: The edgekube authors
options:
  _terms: {description: The output directory of C(edgekube admin bundle) or C(make dist)., required: true}
  architecture: {description: The dpkg architecture of the host., type: str, required: true}
  release: {description: Code name of the distribution., type: str, required: true}
  version: {description: The version to select if the directory contains several., type: str, default: ""}
"""
RETURN = """
_raw:
  description: C(folder), C(version), C(package), C(all_packages) of that version, C(repository), the packages
    C(included), and C(images) by checksum.
  type: dict
"""


class LookupModule(LookupBase):
    """edgekube.fleet.bundle."""

    def run(self, terms, variables=None, **kwargs):
        """Return the files that the host needs from each bundle directory."""
        self.set_options(var_options=variables, direct=kwargs)
        host = {name: self.get_option(name) for name in ("architecture", "release", "version")}
        try:
            return [select(Path(term).expanduser().absolute(), **host) for term in terms]
        except (OSError, ValueError) as error:
            raise AnsibleError(str(error)) from error
