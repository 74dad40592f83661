"""Reads the values of mount options. `mount_options.py` says which option has which reader.

A reader gets the option's name and the text after the `=`, and returns the value. It raises InvalidArgument
with a message that names the option, and says what to give instead.
"""

import ipaddress
import re
from collections.abc import Callable
from typing import Any

from aspenfs import errors
from aspenfs.features.options import address, bad_value
from aspenfs.formats.durations import OUTAGE_S_MAX, OUTAGE_S_MIN, parse_duration_s
from aspenfs.formats.sizes import parse_size_bytes
from aspenfs.host.accounts import getgrnam, getpwnam
from aspenfs.limits import CACHE_BYTES_MIN, MIB
lazy from aspenfs.web import metrics_endpoint

Reader = Callable[[str, str], Any]

TIMEOUT_S_MAX = 3600.0  # nobody would tolerate a stale name for longer
PAUSE_S_MIN = 5.0  # no daemon could hand over, fail and be replaced in less
SPIN_US_MAX = 10_000  # longer would starve the timers of the same loop
ID_MAX = 2**32 - 2  # (uid_t)-1 means "leave as it is" to chown(2)


def choice(*choices: str) -> Reader:
    def read(key: str, text: str) -> str:
        if text not in choices:
            raise bad_value(key, text, f"{', '.join(choices[:-1])} or {choices[-1]}")
        return text

    return read


def timeout_seconds(key: str, text: str) -> float:
    return _seconds(key, text, 0)


def pause_seconds(key: str, text: str) -> float:
    return _seconds(key, text, PAUSE_S_MIN)


def _seconds(key: str, text: str, least_s: float) -> float:
    if re.fullmatch(r"\d+(\.\d+)?", text) and least_s <= float(text) <= TIMEOUT_S_MAX:
        return float(text)
    raise bad_value(key, text, f"a number of seconds from {least_s:.0f} to {TIMEOUT_S_MAX:.0f}")


def outage_seconds(key: str, text: str) -> float:
    seconds = parse_duration_s(text) or 0
    if OUTAGE_S_MIN <= seconds <= OUTAGE_S_MAX:
        return seconds
    raise bad_value(key, text, "a duration from 5s to 365d, such as 90s or 12h")


def spin_microseconds(key: str, text: str) -> int:
    if re.fullmatch(r"\d{1,9}", text) and int(text) <= SPIN_US_MAX:
        return int(text)
    raise bad_value(key, text, f"a whole number of microseconds from 0 to {SPIN_US_MAX}")


def cache_size(key: str, text: str) -> int:
    count = parse_size_bytes(text)
    if count is not None and CACHE_BYTES_MIN <= count < 1 << 63:
        return count
    raise bad_value(key, text, f"a size of at least {CACHE_BYTES_MIN // MIB}M, such as 500M or 20G")


def headroom_size(key: str, text: str) -> int:
    count = parse_size_bytes(text)
    if count is not None and (count == 0 or MIB <= count < 1 << 63):
        return count
    raise bad_value(key, text, "0, or a size of at least 1M, such as 500M or 20G")


def mode_mask(key: str, text: str) -> int:
    if re.fullmatch(r"0*[0-7]{1,3}", text):
        return int(text, 8)
    raise errors.InvalidArgument(
        f"option {key} must be an octal number from 0 to 777, such as 027, not {text!r}"
    )


def user(key: str, text: str) -> int:
    return _id(key, text, "user", lambda name: getpwnam(name).pw_uid)


def group(key: str, text: str) -> int:
    return _id(key, text, "group", lambda name: getgrnam(name).gr_gid)


def _id(key: str, text: str, noun: str, by_name: Callable[[str], int]) -> int:
    if re.fullmatch(r"\d{1,10}", text):
        if int(text) <= ID_MAX:
            return int(text)
        raise bad_value(key, text, f"a number up to {ID_MAX}, or the name of a {noun}")
    try:
        return by_name(text)
    except KeyError:
        raise errors.InvalidArgument(
            f"option {key}: this host has no {noun} {text!r}; check the name, or give a number"
        ) from None


def metrics_address(key: str, text: str) -> str:
    try:
        return metrics_endpoint.check(text)
    except errors.InvalidArgument as error:
        raise errors.InvalidArgument(f"option {key}: {error}") from None


def http_address(key: str, text: str) -> str:
    if not re.search(r"(^[^:]+|\]):\d+$", text):
        raise bad_value(key, text, "HOST:PORT, such as 127.0.0.1:8200")
    return address(key, text)


def proxy_range(key: str, text: str) -> str:
    try:
        network = ipaddress.ip_network(text)
    except ValueError:
        expected = "one IP address, or a range such as 10.0.0.0/29, and repeat the option for more"
        raise bad_value(key, text, expected) from None
    if not network.prefixlen:
        raise errors.InvalidArgument(
            f"option {key}: {text} trusts every caller, so each could claim any address; "
            "specify only the addresses of your proxies"
        )
    return str(network)


def selinux_label(key: str, text: str) -> str:
    if not re.fullmatch(r"[\w.-]+:[\w.-]+:[\w.-]+(:[\w.:,-]+)?", text, re.ASCII):
        raise bad_value(key, text, "an SELinux label, such as system_u:object_r:httpd_sys_content_t:s0")
    return text


def printable_word(key: str, text: str) -> str:
    if not text.isprintable() or " " in text:
        raise bad_value(key, text, "printable text without spaces")
    return text
