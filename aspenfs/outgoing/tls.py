"""Decides which servers' certificates are trusted, in the same way on every Python."""

import ssl
import sys


def client_context(ca_file: str | bytes | None = None, ca_pem: str = "") -> ssl.SSLContext:
    """Returns a context that trusts only the given CAs, or else the host's. Blocks. Raises OSError."""
    context = ssl.create_default_context(cafile=ca_file or None, cadata=ca_pem or None)
    if sys.platform == "darwin" and not (ca_file or ca_pem):
        context.load_verify_locations("/etc/ssl/cert.pem")  # the Python of python.org comes without CAs
    # Python 3.13 made this the default. It demands extensions that git and curl do not, and that the CAs of
    # `openssl req -x509` and of many Kubernetes clusters lack.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # so that an intermediate CA can be named
    return context
