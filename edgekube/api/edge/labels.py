"""Keys of the automatically detected Node labels that more than one edgekube package reads."""

BOARD_MODEL = "edgekube.io/model"
"""The label with the board model, such as `raspberry-pi-4-model-b-rev-1.5`, or the cloud instance type."""
