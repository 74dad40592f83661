"""A private CA as people make it, without the extensions that strict verification demands."""

import subprocess

_NEW = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"


def private_ca(directory):
    """Returns the CA's file. host.crt and host.key beside it are for far.invalid and 127.0.0.1."""
    for more in (
        "-subj /CN=ca -keyout ca.key -out ca.crt",
        "-subj /CN=host -keyout host.key -out host.crt -CA ca.crt -CAkey ca.key "
        "-addext subjectAltName=DNS:far.invalid,IP:127.0.0.1 -addext basicConstraints=CA:FALSE",
    ):
        subprocess.run(f"{_NEW} {more}".split(), cwd=directory, check=True, capture_output=True)
    return directory / "ca.crt"
