"""The period in which a certificate or a token is valid, and when its expiry deserves a warning."""

import time
from typing import Final, NamedTuple

NOTICE_S_MAX: Final = 30 * 86_400


class ValidityPeriod(NamedTuple):
    start_s: float
    end_s: float

    def is_ending(self, now_s: float) -> bool:
        """Whether at most a fifth of it, and NOTICE_S_MAX, is left. Automatic renewals come before that."""
        return self.end_s - now_s <= min(NOTICE_S_MAX, (self.end_s - self.start_s) / 5)

    def describe(self, now_s: float) -> str:
        verb = "expires" if now_s < self.end_s else "has expired"
        return time.strftime(f"{verb} at %Y-%m-%d %H:%M UTC", time.gmtime(self.end_s))
