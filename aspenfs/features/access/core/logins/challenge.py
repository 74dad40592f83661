"""What passes between a client and a member while a login waits for the code of a second factor.

The answer and the request have the form of Vault's login MFA. Commands import this module too.
"""

import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from contextlib import suppress
from typing import Final, NamedTuple, Self
from urllib.parse import quote

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import JSON, SecretsResponse

VALIDATE: Final = "sys/mfa/validate"
METHOD_ID: Final = "totp"
EXPIRED: Final = "this login has expired or is already complete: start again with your password"
WRONG_FIRST_CODE: Final = "this is not the new key's code: try the next one, and check the device's clock"
NEEDS_TOKEN: Final = "this user has a second factor, whose code cannot be given here: use a token instead"
NOT_ENROLLED: Final = (
    "a second factor is required: set it up by `aspen login` in a terminal, or by signing in on the web "
    "pages. Programs must use a token instead"
)
_ID_CHARS_MAX: Final = 900


class Challenge(NamedTuple):
    """The proof that a user of the mount `accessor` has given the right password. Nothing of it is stored,
    so any member can finish the login. With a `key` in base32, it is that key's enrolment.
    """

    accessor: str
    name: str
    end_s: int
    issuer: str = ""
    key: str = ""
    signature: str = ""

    @classmethod
    def parse(cls, id_: str) -> Self:
        """Is the inverse of `id`, and verifies nothing. Raises InvalidArgument."""
        with suppress(ValueError, RecursionError):
            match json.loads(urlsafe_b64decode(id_[:_ID_CHARS_MAX])):
                case [str(), str(), int(), str(), str(), str()] as parts:
                    if all(str(part).isprintable() for part in parts):
                        return cls(*parts)
        raise errors.InvalidArgument(EXPIRED).because(Reason.CHALLENGE_EXPIRED)

    @property
    def id(self) -> str:
        return urlsafe_b64encode(json.dumps(self, ensure_ascii=False).encode(), padded=False).decode()

    @property
    def url(self) -> str:
        """What an authenticator app reads from the QR code."""
        issuer = quote(self.issuer)
        return f"otpauth://totp/{issuer}:{quote(self.name)}?secret={self.key}&issuer={issuer}"

    def response(self) -> SecretsResponse:
        if self.key:
            return SecretsResponse(data={"mfa_request_id": self.id, "url": self.url, "key": self.key})
        method = {"type": "totp", "id": METHOD_ID, "name": METHOD_ID, "uses_passcode": True}
        required = {"mfa_request_id": self.id, "mfa_constraints": {"second-factor": {"any": [method]}}}
        # Without a policy, the empty token could pass for the result of a successful login.
        empty = {"client_token": "", "accessor": "", "policies": ["default"], "lease_duration": 0}
        return SecretsResponse(
            auth={**empty, "renewable": False, "mfa_requirement": required},
            warnings=["a code from your second factor is also required"],
        )


def id_in(auth: JSON | None) -> str:
    """Returns the id of the challenge with which a login was answered, or ""."""
    return str(auth["mfa_requirement"]["mfa_request_id"]) if auth and auth.get("mfa_requirement") else ""


def token_in(response: SecretsResponse) -> str:
    """Returns a login's token to an entrance that cannot ask for a code. Raises InvalidArgument."""
    assert response.auth is not None
    if id_in(response.auth):
        raise errors.InvalidArgument(NEEDS_TOKEN).because(Reason.NEEDS_TOKEN)
    return str(response.auth["client_token"])


def answer(id_: str, code: str) -> JSON:
    return {"mfa_request_id": id_, "mfa_payload": {METHOD_ID: [code]}}


def read_answer(data: JSON) -> tuple[Challenge, str]:
    """Is the inverse of `answer`. Raises InvalidArgument."""
    id_ = fields.text(data, "mfa_request_id", "")
    match data.get("mfa_payload"):
        case {"totp": [str(code)]}:
            return Challenge.parse(id_), code
    raise fields.invalid_field("mfa_payload", data.get("mfa_payload"), '{"totp": ["CODE"]}')
