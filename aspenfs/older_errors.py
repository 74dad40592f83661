"""The one table that recognises our own errors by their text, for those that arrive without a reason.

Releases up to 0.7.0 send none, and the stored results of requests to topics have no place for one.
These texts are frozen, because the commands of those releases look for them too. A new reason needs no row.
"""

from typing import Final

from aspenfs.errors import Reason

# Each row has how a message begins, words that come later in it, and its reason. The first that fits counts.
TEXTS: Final = (
    ("only root and ", "runs the daemon", Reason.NOT_OWNER),
    ("only root and the daemon's user may ask for ", "", Reason.OWNER_ONLY_METHOD),
    ("the daemon speaks version ", "of the control protocol", Reason.OTHER_PROTOCOL),
    ("this daemon has no control method ", "", Reason.UNKNOWN_METHOD),
    ("no field is called ", "", Reason.UNKNOWN_FIELD),
    ("unknown parameter ", "", Reason.UNKNOWN_FIELD),
    ("not a change of members", "", Reason.UNKNOWN_FIELD),
    ("", " is unknown; a user has uid or gid", Reason.UNKNOWN_FIELD),
    ("", " goes with uid or gid", Reason.UNKNOWN_FIELD),
    ("there is no method ", "", Reason.NO_ROUTE),
    ("unsupported path: no handler for route ", "", Reason.NO_ROUTE),
    ("no handler for route ", "", Reason.NO_ENGINE),
    ("nothing is mounted at ", "", Reason.NO_ENGINE),
    ("permission denied: no policy allows ", ", or nothing is mounted there", Reason.NO_ENGINE),
    ("no handler for this path: KV version 2 has secrets at data/", "", Reason.NOT_AN_API_PATH),
    ("the secrets are sealed", "", Reason.SEALED),
    ("check-and-set parameter did not match the current version", "", Reason.CAS_MISMATCH),
    ("permission denied: the token is unknown, expired or revoked", "", Reason.UNKNOWN_TOKEN),
    ("this identity is disabled", "", Reason.IDENTITY_DISABLED),
    ("permission denied: this identity is disabled", "", Reason.IDENTITY_DISABLED),
    (
        (
            "a second factor is required: set it up by `aspen login` in a terminal, or by signing in on the "
            "web pages. Programs must use a token instead"
        ),
        "",
        Reason.NOT_ENROLLED,
    ),
    (
        ("this is not the new key's code: try the next one, and check the device's clock"),
        "",
        Reason.WRONG_FIRST_CODE,
    ),
    ("", "or confirm that it is the same person", Reason.MAY_BE_SAME_PERSON),
    ("the export ", " is deleted, or this token may not use it", Reason.NO_EXPORT),
    ("", "it may only be fast-forwarded", Reason.FAST_FORWARD_ONLY),
    ("Vault is already initialized", "", Reason.ALREADY_INITIALIZED),
    ("there is a user ", " already", Reason.USER_EXISTS),
    ("the client ", " exists", Reason.CLIENT_EXISTS),
    ("the export ", " exists", Reason.EXPORT_EXISTS),
    ("this key is in your account already", "", Reason.SSH_KEY_EXISTS),
    ("you have a token named ", "", Reason.TOKEN_EXISTS),
    ("there is a repository ", "", Reason.REPOSITORY_EXISTS),
    ("there is a channel ", "", Reason.CHANNEL_EXISTS),
    ("there is a ticket called ", "", Reason.TICKET_EXISTS),
    ("there is a snapshot ", " already", Reason.SNAPSHOT_EXISTS),
    ("topic ", " has a group ", Reason.GROUP_EXISTS),
    ("topic ", " exists: ", Reason.TOPIC_EXISTS),
)


def reason_of(message: str) -> str:
    """Returns the reason of an error with this message, or "" if it has none."""
    for beginning, words, reason in TEXTS:
        if message.startswith(beginning) and words in message:
            return reason
    return ""
