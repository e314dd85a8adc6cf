"""Enforces ResourceQuotas during admission.

Read `plugin` first. It decides whether a write affects a quota and passes it to `ledger`, which updates the
usage in each quota's status atomically.
"""
