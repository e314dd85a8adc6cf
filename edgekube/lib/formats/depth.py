"""The limit on the nesting depth of JSON, msgpack and YAML input.

The limit has its own module, so that the CLI can read YAML without importing msgspec.
"""

MAX_DEPTH = 256
"""The maximum nesting depth of arrays and objects.

A stored object has at most 200 levels. The remaining levels are for the lists, patches and reviews that
contain such an object.
"""
TOO_DEEP_MESSAGE = f"the data is nested too deeply: the limit is {MAX_DEPTH} levels"
