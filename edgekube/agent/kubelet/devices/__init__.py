"""Assign hardware devices to containers.

Start with `manager`, which advertises devices as extended resources and records which container has which
device. The devices come from the board's own peripherals (`board_devices`) or from device plugins.
`container_claims` determines the devices that ResourceClaims assign.
"""
