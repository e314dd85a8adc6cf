"""Makes TLS connections use ChaCha20 if either side lacks AES instructions, as a Raspberry Pi 4 does.

AES in software is several times slower than ChaCha20, but OpenSSL always lists AES first. edgekube follows
the convention of Go instead. A machine without AES instructions lists ChaCha20 first, and a server selects
ChaCha20 if it is first in its own list or in the client's.

Python has no API for the suites of TLS 1.3 before version 3.15 (CPython issue 137197). For older versions,
this module calls OpenSSL directly. OpenSSL's configuration file is no alternative, because it must be chosen
before the library is loaded, and would replace the system's own settings.
"""

import _ssl
import ctypes
import re
import ssl
import sys
from functools import cache

CHACHA_FIRST_TLS13 = "TLS_CHACHA20_POLY1305_SHA256:TLS_AES_256_GCM_SHA384:TLS_AES_128_GCM_SHA256"
"""OpenSSL's default suites for TLS 1.3 with ChaCha20 first, for the configuration of other programs."""
CHACHA_FIRST_TLS12 = "DEFAULT:+AES"
"""OpenSSL's default suites for TLS 1.2 with AES last. See openssl-ciphers(1)."""
SSL_OP_PRIORITIZE_CHACHA = 1 << 21
_OPENSSL_CPU_INFO = 9
_AES_BITS = {b"ia32cap": 1 << 57, b"armcap": 1 << 2}
"""The bit for AES instructions in OpenSSL's description of the processor. See OPENSSL_ia32cap(3)."""


@cache
def lacks_aes() -> bool:
    """Return whether OpenSSL computes AES in software. The result is false if that is unknown."""
    try:
        version = _openssl().OpenSSL_version
    except (OSError, AttributeError):  # Windows and static builds of Python do not expose OpenSSL.
        return False
    version.restype = ctypes.c_char_p
    found = re.search(rb"OPENSSL_(ia32cap|armcap)=(0x[0-9a-f]+)", version(_OPENSSL_CPU_INFO))
    return found is not None and not int(found[2], 16) & _AES_BITS[found[1]]


def prefer_fast_cipher(context: ssl.SSLContext) -> ssl.SSLContext:
    """Order the suites of a context for this machine, and return the context."""
    context.options |= SSL_OP_PRIORITIZE_CHACHA
    if lacks_aes():
        suites = sorted(context.get_ciphers(), key=lambda suite: "CHACHA20" not in suite["name"])
        context.set_ciphers(":".join(each["name"] for each in suites if each["protocol"] != "TLSv1.3"))
        _set_tls13_suites(context, ":".join(each["name"] for each in suites if each["protocol"] == "TLSv1.3"))
    return context


def _set_tls13_suites(context: ssl.SSLContext, names: str) -> None:
    if sys.version_info >= (3, 15):
        context.set_ciphersuites(names)
    elif sys.implementation.name == "cpython":
        # The SSL_CTX pointer is the first field of PySSLContext in Modules/_ssl.c.
        pointer = ctypes.c_void_p.from_address(id(context) + object.__basicsize__)
        _openssl().SSL_CTX_set_ciphersuites(pointer, names.encode())


@cache
def _openssl() -> ctypes.CDLL:
    """Return the copy of OpenSSL that the ssl module uses. A lookup also searches its dependencies."""
    return ctypes.CDLL(getattr(_ssl, "__file__", None))
