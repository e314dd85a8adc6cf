"""Shared documentation for the modules that run the edgekube executable."""


class ModuleDocFragment:
    """Documents the `program` option."""

    DOCUMENTATION = """
options:
  program:
    description: The edgekube executable. In check mode, M(edgekube.fleet.package) returns the path of a
      temporary copy.
    type: path
    default: /usr/bin/edgekube
"""
