"""Defines the resources that the API serves, with one module for each API group version.

Each module declares `Resource` constants, such as `core_v1.PODS`, and lists them in `RESOURCES`. A `Resource`
records the kind, plural name, scope, subresources and Python type. Read `core_v1` first.

Import only the modules that you need, because their types use memory.
"""
