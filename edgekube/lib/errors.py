"""The base class of edgekube's exceptions."""


class EdgekubeError(Exception):
    """The base class of all errors that edgekube raises deliberately."""
