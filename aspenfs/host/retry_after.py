"""Parses the HTTP header Retry-After, for the clients of webhooks and of object stores."""

import calendar
import email.utils
import re


def retry_after_s(text: str, now_s: float) -> float:
    """Parses a Retry-After header, seconds or a date (RFC 9110 §10.2.3), into seconds from now. Returns 0 for
    anything else. A date without a zone is in UTC.
    """
    if re.fullmatch(r"[0-9]+", text):
        return float(text)
    try:
        return max(0.0, calendar.timegm(email.utils.parsedate_to_datetime(text).utctimetuple()) - now_s)
    except (ValueError, OverflowError):
        return 0.0
