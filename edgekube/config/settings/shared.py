"""Declare the settings that both the server and the agent have."""

from edgekube.config.profiles import PROFILES
from edgekube.config.settings.table import SWITCH, Setting, Syntax

VERBOSE = Setting("verbose", SWITCH, help="log debug messages", short_flag="-v", field=None)
PROFILE = Setting(
    "profile",
    Syntax("PROFILE"),
    help=(
        "a set of security defaults. With `hardened`, a server enforces the restricted Pod Security "
        "level, writes an audit log and requires join tokens, and an agent applies seccomp and a "
        "process limit to pods"
    ),
    default="`default`",
    choices=PROFILES,
)
NETWORK = Setting(
    "network",
    Syntax("MODE"),
    help=(
        "how pods reach pods on other nodes. `auto` uses plain routes on a shared LAN, VXLAN through "
        "routers, and WireGuard if the nodes cannot reach each other directly, such as behind NAT. `routes` "
        "uses only plain routes, so the nodes must share a LAN. `vxlan` uses VXLAN even on a shared LAN"
    ),
    choices=("auto", "routes", "vxlan"),
)
