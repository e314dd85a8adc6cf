"""Create and update hooks for the kinds that need more than a few lines of special handling.

Each module covers one kind or family of kinds. The tables in `registry/strategy.py` and
`registry/subresource_strategy.py` determine when the hooks run, so read those first.
"""
