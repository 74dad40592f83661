"""Parses the HTTP header Retry-After."""

import calendar
import email.utils
import re


def retry_after_s(text: str, now_s: float, default_s: float = 0.0) -> float:
    """Parses a Retry-After header, seconds or a date (RFC 9110 §10.2.3), into seconds from now. Returns
    `default_s` for anything else. A date without a zone is in UTC.
    """
    if re.fullmatch(r"[0-9]+", text):
        return float(text)
    try:
        return max(0.0, calendar.timegm(email.utils.parsedate_to_datetime(text).utctimetuple()) - now_s)
    except ValueError, OverflowError:
        return default_s
