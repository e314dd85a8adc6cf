"""Configures tinyproxy as the proxy of a site, and HAProxy as the reverse proxy of the servers."""

import subprocess

IDLE_SECONDS = 30
PASSWORD = "correct-horse"
HAPROXY = """
defaults
  mode http
  timeout connect 5s
  timeout client {idle}s
  timeout server {idle}s
listen edgekube
  bind {address}:443 ssl crt {folder}/proxy.pem
  option forwardfor
  balance source
"""
TINYPROXY = f"Port 3128\nTimeout {IDLE_SECONDS}\nConnectPort 443\nBasicAuth shop {PASSWORD}\n"


def only_the_proxy(address):
    """Return the nftables rules with which a site's router allows only connections to tinyproxy."""
    return f"""
add table inet shop
add chain inet shop leaving {{ type filter hook forward priority 0; }}
add rule inet shop leaving ip daddr {address} tcp dport 3128 accept
add rule inet shop leaving oifname wan reject
"""


def proxy_commands(folder, servers, *, address=""):
    """Write the configuration for these server addresses, and return the commands that run the proxies.

    The reverse proxy listens on `address`, or else on all addresses.
    """
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=proxy -keyout -"
    (folder / "proxy.pem").write_bytes(subprocess.check_output(request.split(), stderr=subprocess.DEVNULL))
    backends = "".join(f"  server {each} {each}:6480 check\n" for each in servers)
    frontend = HAPROXY.format(idle=IDLE_SECONDS, folder=folder, address=address)
    (folder / "haproxy.cfg").write_text(frontend + backends)
    (folder / "tinyproxy.conf").write_text(TINYPROXY)
    return ("haproxy", "-db", "-f", f"{folder}/haproxy.cfg"), (
        "tinyproxy",
        "-d",
        "-c",
        f"{folder}/tinyproxy.conf",
    )
