"""The names of the audit trails, and of results. The commands read records by them too."""

from typing import Final

SECRETS, ACTIVITY, ADMIN = TRAILS = ("secrets", "activity", "admin")
OK: Final = "ok"
BEGUN: Final = "begun"  # the result in the record that precedes an act of root
EXPIRY_ACT: Final = "identity.expire"  # the suspension at an end date, which is nobody's act
CODE_NEEDED: Final = "CodeNeeded"  # the result of a login by password that goes on with a second factor
LACKS_FACTOR: Final = "the user lacks the required second factor"  # the reason of one that must enrol first
