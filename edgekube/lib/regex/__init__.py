"""Searches for untrusted regular expressions in RE2 syntax, within a work budget.

Read `search` first. It uses the RE2 library where that is available, and `portable` on 32-bit boards. Never
pass an untrusted pattern to Python's `re` module, which can take exponential time and cannot be interrupted.
"""
