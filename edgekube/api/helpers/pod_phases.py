"""The phases of a pod (`status.phase`)."""

TERMINAL_PHASES = ("Succeeded", "Failed")
"""The phases of a pod whose containers have all terminated and will not be restarted."""
