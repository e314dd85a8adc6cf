"""Evicts pods when the node runs low on memory, disk space or process IDs.

Start with `manager`. It reads measurements from `signals`, uses `plan` to find the thresholds that are met,
and uses `rank` to choose a pod. Under disk pressure, it first frees space, for example through
`image_garbage_collection`. `pull_guard` keeps image pulls from causing disk pressure.
"""
