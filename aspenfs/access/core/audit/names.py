"""The names of the audit trails, and the result of a success. The commands read records by them too."""

from typing import Final

SECRETS, ACTIVITY, ADMIN = TRAILS = ("secrets", "activity", "admin")
OK: Final = "ok"
