"""Node labels that edgekube detects itself and that more than one package reads."""

BOARD_MODEL = "edgekube.io/model"
"""The board's model, e.g. raspberry-pi-4-model-b-rev-1.5; a cloud provider's instance type."""
