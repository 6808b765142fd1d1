"""Debian's nginx and Squid, and a certificate authority, for tests of relays and proxies."""

import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

from hosts import ROOT

PROXY_PORT = 3128
INSPECTING_PORT = 3129
CREDENTIALS = "ann:p%40ssword"
SQUID = """
http_port {plain}
http_port {inspecting} ssl-bump generate-host-certificates=off \
    tls-cert={0}/forged.pem tls-key={0}/forged.key
tls_outgoing_options cafile={0}/public.pem
ssl_bump bump all
http_upgrade_request_protocols websocket allow all
auth_param basic program /usr/lib/squid/basic_ncsa_auth {0}/passwords
acl known proxy_auth REQUIRED
acl https port 443
http_access deny !https
http_access allow known
cache deny all
pinger_enable off
pid_filename none
visible_hostname proxy
dns_nameservers 127.0.0.1
dns_timeout 1 seconds
shutdown_lifetime 0 seconds
access_log stdio:{0}/access.log
cache_log {0}/cache.log
"""
NGINX = """
daemon off;
master_process off;
pid {0}/nginx.pid;
error_log stderr;
events {{}}
http {{ access_log off; {server} }}
"""


def missing_servers():
    missing = [name for name in ("nginx", "squid") if not shutil.which(name)]
    return "install Debian's nginx-light and squid-openssl" if missing else ""


def _openssl(folder, line):
    return subprocess.check_output(
        ["openssl", *line.split()], cwd=folder, stderr=subprocess.DEVNULL, text=True
    )


def write_certificates(folder, addresses):
    """Write the authorities ``public`` and ``site``, and a relay's certificate from each.

    Squid presents the second, because it cannot generate one for an IP address.
    """
    create = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    for name in ("public", "site"):
        _openssl(folder, f"{create} -subj /CN={name} -keyout {name}.key -out {name}.pem")
    # Squid compares an address only with DNS names.
    names = ",".join(f"IP:{address},DNS:{address}" for address in addresses)
    for issuer, chain, key in ("public", "chain", "key.pem"), ("site", "forged", "forged.key"):
        _openssl(
            folder,
            f"{create} -subj /CN=relay -keyout {key} -out {chain}.pem"
            f" -CA {issuer}.pem -CAkey {issuer}.key"
            f" -addext subjectAltName={names} -addext basicConstraints=CA:FALSE",
        )


@contextmanager
def server_files(addresses):
    """Yield a directory with the servers' configuration, which Squid's own user can read."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_certificates(folder, addresses)
        (folder / "passwords").write_text("ann:" + _openssl(folder, "passwd -apr1 p@ssword"))
        squid = SQUID.format(folder, plain=PROXY_PORT, inspecting=INSPECTING_PORT)
        (folder / "squid.conf").write_text(squid)
        server = (ROOT / "deploy/relay.nginx.conf").read_text().replace("/etc/torchbft", name)
        (folder / "nginx.conf").write_text(NGINX.format(folder, server=server))
        for path in (folder, *folder.iterdir()):
            shutil.chown(path, "proxy")
        yield folder
