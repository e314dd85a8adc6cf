"""Brings back a deleted claim or a deleted namespace while the server runs.

Read `service` first. `sources` finds the namespace's objects, and `objects` decides which of them to create,
and in which form. `claims` selects the data of each claim. A restored claim names its volume from the start,
and that volume never has an empty directory, so its pods wait until the data is there.
"""
