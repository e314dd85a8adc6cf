"""Documentation of what all modules share that call the program."""


class ModuleDocFragment:
    """The option `program`."""

    DOCUMENTATION = """
options:
  program:
    description: The edgekube program. In check mode M(edgekube.fleet.package) returns one that is not installed.
    type: path
    default: /usr/bin/edgekube
"""
