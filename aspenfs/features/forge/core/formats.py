"""Advice for users of the formats that git 3.0 prefers and the forge does not store: SHA-256 and reftable."""

from typing import Final

CONVERT_ADVICE: Final = (
    "clone an empty repository of the forge, run `git fast-export --all | git -C CLONE fast-import` in the "
    "one with SHA-256, and push from the clone"
)
CREATE_ADVICE: Final = (
    "the forge stores neither SHA-256 nor reftable: repeat the command with "
    "`GIT_DEFAULT_HASH=sha1 GIT_DEFAULT_REF_FORMAT=files` before it, or use `aspen forge create` or "
    f"`aspen forge import`. To convert a history, {CONVERT_ADVICE}"
)
# The client refuses such a push by itself, and sends no reason. So the daemon logs this for each first push.
FIRST_PUSH_ADVICE: Final = f"if git refuses it because the source uses SHA-256, {CONVERT_ADVICE}"
