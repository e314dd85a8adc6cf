"""Built-in versions of the most common kubectl commands.

They run only when kubectl is not installed, which is the normal case on a board. Each supports a subset of
kubectl's flags and prints the same output. Read `get` first.
"""
