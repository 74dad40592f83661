"""Where a person reaches the pages and logs in. Links and printed logins are made from this record."""

import shlex
from collections.abc import Sequence
from typing import Final, NamedTuple

HTTPS_CA: Final = "aspen-https"  # the path of the PKI engine that `aspen setup` creates
INSTALLER_PATH: Final = "/aspen/install.py"

# The program of the line that installs the portable `aspen`. Its arguments are those of `aspen login`.
# It must fit one line within a shell's single quotes, so its names are letters. People keep such lines, so
# `u`, `a` and `g` are a released interface, which `features/setup/web/installer.py` describes.
_INSTALLING_STEPS: Final = (
    "import hashlib,os,ssl,sys,urllib.request as r",
    'sys.excepthook=lambda t,e,b:sys.exit("aspen is not installed: %s"%'
    '{503:"the member may be sealed or restarting",404:"the member may be older than 0.9.0"}'
    '.get(getattr(e,"code",0),e))',
    # Neither the typed address nor a redirection may lead to plain HTTP.
    'u="https://"+sys.argv[1].split("//")[-1].strip("/")',
    "r.HTTPRedirectHandler.redirect_request=lambda*_:None",
    # As `aspen` does, it ignores $HTTPS_PROXY.
    'p=os.getenv("ASPEN_PROXY")',
    'g=lambda f:r.build_opener(r.ProxyHandler(p and{"https":p}or{}),r.HTTPSHandler(context=c))'
    ".open(u+f,None,60).read()",
    # Only the CA's certificate comes unverified, as for `aspen login --ca-fingerprint`.
    "c=ssl._create_unverified_context()",
    f'a=g("/v1/{HTTPS_CA}/ca")if"--ca-fingerprint"in sys.argv else None',
    'a is None or hashlib.sha256(a).hexdigest()in sys.argv or sys.exit("the CA has another fingerprint")',
    # The rest is as in `outgoing/tls.py`.
    "c=ssl.create_default_context(cadata=a)",
    "c.verify_flags&=~ssl.VERIFY_X509_STRICT",
    'sys.platform=="darwin"and not a and c.load_verify_locations("/etc/ssl/cert.pem")',
    f'exec(g("{INSTALLER_PATH}"))',
)


class LoginAddress(NamedTuple):
    """`url` is "" if none is known. `ca_fingerprint` is set if the certificate there is from `aspen setup`.

    `note` tells the administrator why the address may not work. `needs_ca_file`: it has another private CA.
    """

    url: str
    ca_fingerprint: str = ""
    note: str = ""
    needs_ca_file: bool = False

    def command(self, user: str) -> str:
        return f"aspen login {self._arguments(['--user', user])}"

    def installing_command(self, *login_options: str) -> str | None:
        """Returns the line that installs the portable `aspen` and logs in with these options.

        Returns None without HTTPS, where nothing would verify the code.
        """
        if not self.url.startswith("https://"):
            return None
        line = f"python3 -Ic '{';'.join(_INSTALLING_STEPS)}' {self._arguments(login_options)}"
        return f"SSL_CERT_FILE=FILE {line}" if self.needs_ca_file else line

    def _arguments(self, login_options: Sequence[str]) -> str:
        words = [self.url or "ADDRESS", *login_options, "--git"]
        if self.ca_fingerprint:
            words += ["--ca-fingerprint", self.ca_fingerprint]
        elif self.needs_ca_file:
            words += ["--ca-cert", "FILE"]
        return shlex.join(words)


async def as_visited(origin: str) -> LoginAddress:
    """Returns the visitor's own address: the `AccessCore.login_address` of a core without a host."""
    return LoginAddress(origin)
