"""Parses the arguments of a mount: NAME[:/subtree] and the options after -o.

Each option is declared once: as a field of `MountOptions` with an `Option`, or in a feature's record.
`cli/mount.py` checks whether the host can honour the options, and `node.py` applies them.

An unknown option is an error, because a mistyped `nosuid` must never mount with suid. If an option is
repeated or given with its opposite, the last one wins, as in mount(8). The exceptions are `nosuid` and
`nodev`, which always win, because mount(8) moves them to the front.

The options in REMEMBERED configure the node rather than one mount. A mount inherits them from the previous
one, unless it gives another value or clears them: one with `NAME=`, or all with `forget_options`.
"""

import dataclasses
import difflib
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, Self, get_args

from aspenfs import errors
from aspenfs.daemon.options import mount_option_readers as readers
from aspenfs.features import records
from aspenfs.features.options import absolute_path, address, check_tls
from aspenfs.host.state_directory.paths import StateDirectory, client_directory, state_directory

Atime = Literal["relatime", "noatime"]
Consistency = Literal["open", "strict", "stale"]
LogLevel = Literal["debug", "info", "warning", "error"]
Mlock = Literal["optional", "required"]
Scrub = Literal["on", "off"]
Upload = Literal["behind", "through"]

_OPTION = re.compile(r'(?:[^,"]|"[^"]*"?)+')
NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
FORGET = "forget_options"
NO_MOUNT = ""  # the mountpoint of a member that runs without a mount
NO_MOUNT_ADVICE = (
    "; a member can also run without a mount: give `aspen init`, `aspen join`, `aspen serve` or "
    "`mount.aspen` the flag --no-mount"
)


@dataclasses.dataclass(frozen=True)
class Option:
    """Declares which words after -o set a field of `MountOptions`, and the properties of that option.

    An option has either `read`, for NAME=VALUE, or `switches`, for words without a value such as `ro`.
    """

    read: readers.Reader | None = None
    name: str = ""  # the NAME, if it is not that of the field
    # Maps each word to the value that it sets. `aspen config` lists the option under the first word.
    switches: Mapping[str, object] = dataclasses.field(default_factory=dict)
    winner: str = ""  # the switch that wins over its opposite wherever it stands
    is_repeatable: bool = False  # the field is a tuple of all values, and not just the last
    is_remembered: bool = False  # the next mount inherits it; a remembered NAME=VALUE is for members only
    is_fixed: bool = False  # `aspen restart` cannot change it, so it takes a new mount
    # For a switch, these two refuse only the words that change the default: `ro`, but not `rw`.
    needs_member: bool = False  # a client refuses it
    needs_mount: bool = False  # a member without a mount refuses it


_OF_FEATURES = {option.name: option for record in records() for option in record.options}
_SELINUX_LABEL = Option(readers.selinux_label, is_fixed=True, needs_mount=True)

if TYPE_CHECKING:
    _FeatureFields = object
else:  # The features' options are plain fields too, because keepers and daemons exchange one flat object.
    _FIELDS = [
        (name, Annotated[str | None, Option(option.read, is_remembered=True)], option.default)
        for name, option in _OF_FEATURES.items()
    ]
    _FeatureFields = dataclasses.make_dataclass("_FeatureFields", _FIELDS, frozen=True, kw_only=True)


class DescribedOption(NamedTuple):
    name: str
    value: Any
    is_given: bool  # or remembered
    usage: str  # the word that sets it
    opposite: str = ""  # the word that turns a switch off


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class MountOptions(_FeatureFields):
    """The settings of one mount. A field with an `Option` is set by words after -o.

    There is no `default_permissions`, because the kernel always checks modes.
    """

    # --- from the command line ---

    name: str  # of the cluster
    subtree: str  # the directory that becomes the root of the mount: "/", "/files", "/files/a b"
    mountpoint: str  # absolute, or NO_MOUNT
    foreground: bool = False
    unit: str | None = None  # of systemd, which runs the daemon
    # The options, given or remembered, that repeat this mount; without state_dir= and create.
    words: tuple[str, ...] = dataclasses.field(default=(), compare=False)

    # --- fixed for the life of the mount ---

    state_dir: Annotated[str, Option(absolute_path, is_fixed=True)]
    # Whether users other than the one who mounts may enter.
    allow_other: Annotated[
        bool, Option(switches={"allow_other": True, "noallow_other": False}, is_fixed=True)
    ]
    # The first column of df(1); NAME[:/subtree] unless chosen.
    fsname: Annotated[str, Option(readers.printable_word, is_fixed=True, needs_mount=True)]
    # POSIX access control lists; None: as the cluster has it. The node remembers `acl`, since the cluster
    # may be unable to record it.
    acl: Annotated[
        bool | None,
        Option(switches={"acl": True, "noacl": False}, is_remembered=True, is_fixed=True, needs_member=True),
    ] = None
    # Only releases up to 0.4.0 need it.
    joinable: Annotated[
        bool,
        Option(
            switches={"joinable": True, "nojoinable": False},
            is_remembered=True,
            is_fixed=True,
            needs_member=True,
        ),
    ] = False
    # Whether the mount outlives its daemon. Without a mount, `aspen stop` needs the keeper.
    keeper: Annotated[
        bool, Option(switches={"keeper": True, "nokeeper": False}, is_fixed=True, needs_mount=True)
    ] = True
    # The file with the credentials of a client mount; None: this host is a member.
    client: Annotated[str | None, Option(absolute_path, is_fixed=True, needs_mount=True)] = None
    # The labels of SELinux, as in mount(8). The kernel implements them.
    context: Annotated[str | None, _SELINUX_LABEL] = None
    fscontext: Annotated[str | None, _SELINUX_LABEL] = None
    defcontext: Annotated[str | None, _SELINUX_LABEL] = None
    rootcontext: Annotated[str | None, _SELINUX_LABEL] = None

    # --- flags of the kernel ---

    read_only: Annotated[bool, Option(switches={"ro": True, "rw": False}, needs_mount=True)] = False
    # mount(8) before util-linux 2.39 does not pass dev and suid on, hence allow_dev and allow_suid.
    dev: Annotated[
        bool,
        Option(switches={"dev": True, "nodev": False, "allow_dev": True}, winner="nodev", needs_mount=True),
    ] = False
    suid: Annotated[
        bool,
        Option(
            switches={"suid": True, "nosuid": False, "allow_suid": True}, winner="nosuid", needs_mount=True
        ),
    ] = False
    exec: Annotated[bool, Option(switches={"exec": True, "noexec": False}, needs_mount=True)] = True
    # The word atime means relatime, as it does to the kernel.
    atime: Annotated[
        Atime, Option(switches={"atime": "relatime", "relatime": "relatime", "noatime": "noatime"})
    ] = "relatime"

    # --- what programs see ---

    uid: Annotated[int | None, Option(readers.user)] = None  # shown as the owner of everything
    gid: Annotated[int | None, Option(readers.group)] = None
    umask: Annotated[int | None, Option(readers.mode_mask)] = None  # mode bits that no file shows
    # Whether every change waits until it is committed. That covers what dirsync asks for.
    sync: Annotated[bool, Option(switches={"sync": True, "dirsync": True, "async": False})] = False
    # Whether, in a cluster, close(2) and changes of names wait until they are committed.
    wsync: Annotated[bool, Option(switches={"wsync": True, "nowsync": False}, needs_member=True)] = True
    # Whether all calls wait for a quorum, or on a client for a member, without a limit. An explicit `soft` is
    # not the default: see `keeps_writes`.
    hard: Annotated[bool, Option(switches={"hard": True, "soft": False}, needs_mount=True)] = False
    # Whether watchers also get the changes that were not made through this mount. The daemon may turn it on
    # by itself: see `tries_inotify`.
    inotify: Annotated[bool, Option(switches={"inotify": True, "noinotify": False}, is_remembered=True)] = (
        False
    )
    consistency: Annotated[Consistency, Option(readers.choice(*get_args(Consistency)))] = "open"
    # The seconds for which reads go on without a majority.
    outage_reads: Annotated[
        float | None, Option(readers.outage_seconds, is_remembered=True, needs_mount=True)
    ] = None
    # How long the kernel caches attributes and names; None: each tree chooses.
    attr_timeout_s: Annotated[
        float | None, Option(readers.timeout_seconds, name="attr_timeout", needs_mount=True)
    ] = None
    entry_timeout_s: Annotated[
        float | None, Option(readers.timeout_seconds, name="entry_timeout", needs_mount=True)
    ] = None
    # How long programs wait for the next daemon; then the mount gives ENOTCONN.
    pause_max_s: Annotated[float, Option(readers.pause_seconds, name="pause_max")] = 120.0

    # --- addresses, each HOST:PORT ---

    # Where this node listens for other nodes, and where they connect to. If not given, the state directory
    # has them.
    listen: Annotated[str | None, Option(address, needs_member=True)] = None
    advertise: Annotated[tuple[str, ...], Option(address, is_repeatable=True, needs_member=True)] = ()
    # It serves the metrics and health probes over HTTP.
    metrics: Annotated[str | None, Option(readers.metrics_address, is_remembered=True)] = None
    http: Annotated[str | None, Option(readers.http_address, is_remembered=True)] = None
    # The PEM files for `http`: the certificate with those that sign it, and its key.
    http_cert: Annotated[str | None, Option(absolute_path, is_remembered=True)] = None
    http_key: Annotated[str | None, Option(absolute_path, is_remembered=True)] = None
    # The CIDR ranges whose X-Forwarded-For counts at `http`.
    trusted_proxy: Annotated[
        tuple[str, ...], Option(readers.proxy_range, is_repeatable=True, is_remembered=True)
    ] = ()

    # --- chunks ---

    # These two concern an object store; None: the cluster's setting.
    upload: Annotated[Upload | None, Option(readers.choice(*get_args(Upload)), is_remembered=True)] = None
    cache_bytes: Annotated[int | None, Option(readers.cache_size, is_remembered=True)] = None
    # The bytes of the disk that files, pushes and messages leave free; None: see `headroom.py`.
    headroom: Annotated[int | None, Option(readers.headroom_size, is_remembered=True)] = None
    # The monthly verification of chunks; None: on.
    scrub: Annotated[Scrub | None, Option(readers.choice(*get_args(Scrub)), is_remembered=True)] = None

    # --- the daemon ---

    # Whether a state directory that holds no cluster gets a new one of one node.
    create: Annotated[bool, Option(switches={"create": True}, needs_member=True)] = False
    # None: see `effective_mlock`.
    mlock: Annotated[Mlock | None, Option(readers.choice(*get_args(Mlock)), needs_member=True)] = None
    # How long to poll for a request before sleeping; None: the daemon chooses.
    spin_us: Annotated[int | None, Option(readers.spin_microseconds, needs_mount=True)] = None
    log_level: Annotated[LogLevel, Option(readers.choice(*get_args(LogLevel)))] = "info"

    @property
    def nowsync(self) -> bool:
        """Whether `nowsync` is in effect: `sync` overrides it."""
        return not (self.wsync or self.sync)

    @property
    def keeps_writes(self) -> bool:
        """Whether writing, syncing and closing wait through an outage (`patience.py`)."""
        return self.hard or not (self.nowsync or "soft" in self.words)

    @property
    def effective_mlock(self) -> Mlock:
        """Whether unsealing on a host with swap needs locked memory.

        The unit sets it by --unit and not by -o, since it also runs clients, and since an earlier release
        could not take over a mount that has an option which it lacks.
        """
        return self.mlock or ("required" if self.unit else "optional")

    @property
    def selinux_labels(self) -> dict[str, str]:
        """The labels that were given, by the name of their option."""
        return {name: getattr(self, name) for name in SELINUX_OPTIONS if getattr(self, name)}

    @property
    def ends_with_keeper(self) -> bool:
        """Whether the daemon unmounts when its keeper has gone, since a supervisor regards it as ended.

        systemd kills the daemon itself, and restarts the mount's users only if the mount is still there.
        """
        return self.foreground and self.unit is None

    @property
    def bg(self) -> bool:
        """Whether a client that no member admits at first keeps trying. It concerns only the start."""
        return "bg" in self.words

    @property
    def place(self) -> str:
        """Where the node runs, as messages put it after "is"."""
        return f"mounted at {self.mountpoint}" if self.mountpoint else "running without a mount"

    @property
    def no_mount_advice(self) -> str:
        """The end of a message that FUSE has refused the mount. A client has no such alternative."""
        return "" if self.client else f"{NO_MOUNT_ADVICE} in place of {self.mountpoint}"

    def covers(self, path: str | os.PathLike[str]) -> bool:
        """Whether a path of the host leads into the mount."""
        return bool(self.mountpoint) and Path(os.path.realpath(path)).is_relative_to(self.mountpoint)

    @property
    def overrides(self) -> dict[str, Any]:
        """The fields of `fuse.operations.AttributeOverrides`."""
        names = "uid", "gid", "attr_timeout_s", "entry_timeout_s", "sync"
        return {name: getattr(self, name) for name in names} | {"umask": self.umask or 0}

    @property
    def of_features(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in _OF_FEATURES}

    @property
    def tls_files(self) -> dict[str, tuple[str, str]]:
        """The certificate and the key of each address that has them, by the address's option."""
        pairs = {name: (getattr(self, f"{name}_cert"), getattr(self, f"{name}_key")) for name in _WITH_TLS}
        return {name: pair for name, pair in pairs.items() if all(pair)}

    def files(self, *, only_tls: bool = False) -> list[str]:
        """Returns the files that the remembered options name."""
        names = [name for name in REMEMBERED if _VALUES[name].option.read is absolute_path]
        if only_tls:
            names = [name for name in names if name.rpartition("_")[0] in _WITH_TLS]
        return [getattr(self, name) for name in names if getattr(self, name)]

    def described(self) -> Iterator[DescribedOption]:
        """Yields each option that this kind of mount can have, under the first of its names."""
        given_keys = {"state_dir", *map(_key, filter(is_for_daemon, self.words))}
        for declared in filter(self._is_relevant, DECLARED):
            name = declared.keys[0]
            is_given = not given_keys.isdisjoint(declared.keys)
            value = getattr(self, declared.field)
            if name == "umask" and value:
                value = f"{value:03o}"
            elif name == "mlock":
                value = self.effective_mlock
            usage = name if declared.option.switches else f"{name}=VALUE"
            yield DescribedOption(name, value, is_given, usage, declared.opposite)
        word = "bg" if self.client else FORGET
        yield DescribedOption(word, word in self.words, word in self.words, word)

    def _is_relevant(self, declared: DeclaredOption) -> bool:
        """Whether an option has an effect on this kind of mount while it runs."""
        if declared.field in ("create", "joinable"):
            return False
        if declared.field == "client":
            return bool(self.client)
        if self.client and declared.is_for_members:
            return False
        # Without a mount, inotify is accepted so that the node goes on remembering it.
        needs_mount = declared.option.needs_mount or declared.field == "inotify"
        return bool(self.mountpoint) or not needs_mount

    def check_unseal_file(self) -> None:
        """Raises InvalidArgument if the key that opens the secrets is in the mount, and so in its backups."""
        file = self.of_features.get("unseal")
        if file and self.covers(file):
            raise errors.InvalidArgument(
                f"option unseal: {file} is inside the mount, so every backup would contain the auto-unseal "
                "key: name a file on the host's own disk, or clear the option with unseal="
            )

    @property
    def is_private_client(self) -> bool:
        """Whether this is a client that only its owner may enter."""
        return bool(self.client) and not self.allow_other

    @property
    def tries_inotify(self) -> bool:
        """Whether the daemon has inotify without the option, if the host allows that."""
        return self.is_private_client and not self.read_only and "noinotify" not in self.words

    @property
    def inotify_conflict(self) -> str:
        """Why another option keeps the option inotify from working, or ""."""
        if not self.mountpoint and "inotify" in self.words:
            return "it needs a mount"
        cause = "it needs a writable mount, though a read-only bind mount of that gets all events"
        return cause if self.read_only and "inotify" in self.words else ""

    def at(self, mountpoint: str) -> Self:
        """Returns a copy with the given, resolved mountpoint."""
        return dataclasses.replace(self, mountpoint=mountpoint)

    def without(self, *names: str) -> Self:
        """Returns a copy in which the named options, which must be in REMEMBERED, are cleared."""
        words = tuple(word for word in self.words if _key(word) not in names)
        return dataclasses.replace(self, words=words, **given_options(f"{name}=" for name in names))

    def to_json(self) -> str:
        """Encodes the options for the keeper and the daemon, which may be of an earlier release.

        A daemon refuses a field that it does not know. So each field is left out while it has its default.
        """
        fields = dataclasses.asdict(self)
        for declared in DECLARED:
            if fields[declared.field] == declared.default:
                del fields[declared.field]
        return json.dumps(fields)

    @classmethod
    def from_json(cls, text: str) -> Self:
        fields = json.loads(text)
        repeatable = [declared.field for declared in DECLARED if declared.option.is_repeatable]
        for name in (*repeatable, "words"):
            fields[name] = tuple(fields.get(name, ()))  # JSON has only lists
        return cls(**fields)

    def fuse_options(self) -> set[str]:
        """Returns the options that are passed to libfuse. The daemon implements the others itself.

        `sync` is not passed: the kernel's MS_SYNCHRONOUS would only add a round trip to a write that already
        waits.
        """
        options = {
            f"fsname={_escaped(self.fsname)}",
            "subtype=aspen",
            "default_permissions",
            "ro" if self.read_only else "rw",
            "dev" if self.dev else "nodev",
            "suid" if self.suid else "nosuid",
            "exec" if self.exec else "noexec",
        }
        if self.atime == "noatime":
            options.add("noatime")
        if self.allow_other:
            options.add("allow_other")
        for name, label in self.selinux_labels.items():
            # The kernel needs quotes around a label with a comma, such as one that ends in s0:c1,c2.
            options.add(f'{name}="{_escaped(label)}"')
        return options


class DeclaredOption(NamedTuple):
    """A field of `MountOptions` together with its `Option`."""

    field: str
    default: Any
    option: Option

    @property
    def keys(self) -> list[str]:
        """Its switches, or its NAME."""
        return [*self.option.switches] or [self.option.name or self.field]

    @property
    def changing_keys(self) -> list[str]:
        """Its keys without the switches that merely leave it as it is, such as `rw`, `keeper` and `noacl`."""
        switches = self.option.switches
        return [key for key in self.keys if key not in switches or bool(switches[key]) != bool(self.default)]

    @property
    def opposite(self) -> str:
        """The switch that undoes its first one, or ""."""
        switches = self.option.switches
        return next((word for word in switches if switches[word] != switches[self.keys[0]]), "")

    @property
    def is_for_members(self) -> bool:
        return self.option.needs_member or (self.option.is_remembered and not self.option.switches)


def _declared_options() -> Iterator[DeclaredOption]:
    # Inherited fields come first, but an fstab line names the files of the features' options last.
    fields = sorted(dataclasses.fields(MountOptions), key=lambda field: field.name in _OF_FEATURES)
    for field in fields:
        for option in getattr(field.type, "__metadata__", ()):  # the second argument of Annotated
            yield DeclaredOption(field.name, field.default, option)


# All options. The tables that follow are derived from them.
DECLARED = tuple(_declared_options())
# Map each word without a value, and each NAME of NAME=VALUE, to its option.
_SWITCHES = {word: declared for declared in DECLARED for word in declared.option.switches}
_VALUES = {declared.keys[0]: declared for declared in DECLARED if not declared.option.switches}
REMEMBERED = tuple(name for name, declared in _VALUES.items() if declared.option.is_remembered)
_REMEMBERED_SWITCHES = {
    word
    for word, declared in _SWITCHES.items()
    if declared.option.is_remembered and word in declared.changing_keys
}
_WITH_TLS = tuple(name for name in REMEMBERED if f"{name}_cert" in REMEMBERED)
SELINUX_OPTIONS = tuple(name for name, declared in _VALUES.items() if declared.option is _SELINUX_LABEL)
_FOR_MEMBERS = {key for declared in DECLARED if declared.is_for_members for key in declared.changing_keys}
_FOR_MOUNTS = {key for declared in DECLARED if declared.option.needs_mount for key in declared.changing_keys}
# The fields of MountOptions that not even a new daemon can change, because the kernel keeps them.
FIXED_FIELDS = (
    "name",
    "subtree",
    "mountpoint",
    *(declared.field for declared in DECLARED if declared.option.is_fixed),
)

# fmt: off
# Words that are accepted, and set no field.
_DROPPED = frozenset({
    # These are for mount(8), fstab(5) and systemd, which pass some of them on.
    "_netdev", "nofail", "user", "users", "nouser", "owner", "noowner", "group", "nogroup", "noauto", "auto",
    "defaults", "comment",
    # These are always in force, or have no effect here.
    "default_permissions", "diratime", "nodiratime", "lazytime", "nolazytime", "norelatime", "nostrictatime",
    "iversion", "noiversion", "mand", "nomand", "silent", "loud", "symfollow",
    "seclabel",  # the mount table shows it under SELinux, and so a remount repeats it
    "bg",  # `MountOptions.bg` finds it among the words
    FORGET,  # and so does `_inherited`
})
# fmt: on

# Maps the words of other file systems that cannot be honoured to the cause and the next step.
_REFUSED = {
    "remount": "it only changes an existing mount; run `mount -o remount,OPTIONS DIR`, or leave it out",
    "nosymfollow": (
        "libfuse cannot set it while mounting; mount without it, and then run "
        "`mount -o remount,nosymfollow DIR`"
    ),
    "strictatime": "not supported, since every read would be a replicated write; use relatime or noatime",
    "allow_root": "not supported; use allow_other, with which the kernel still checks permissions",
}


def parse_mount(
    spec: str,
    mountpoint: str,
    option_lists: Sequence[str],
    *,
    environ: Mapping[str, str],
    uid: int,
    foreground: bool = False,
    sloppy: bool = False,
    last_words: Sequence[str] = (),
) -> MountOptions:
    """Parses the mount command line of user `uid`. Raises InvalidArgument, naming the faulty option.

    `option_lists` are the arguments of each -o. `last_words` are the `words` of the node's previous mount,
    from which remembered options are inherited. With `sloppy` (mount -s), unknown options are ignored.
    """
    name, subtree = parse_spec(spec)
    given_values = given_options(option_lists, sloppy=sloppy)
    words = list(split_options(option_lists))
    inherited = _inherited(last_words, words)
    try:
        values = {
            "allow_other": uid == 0,
            "foreground": foreground,
            **given_options([join_options(inherited)]),
            **given_values,
        }
        _check_combination(values)
        if values.get("read_only") or not mountpoint:
            values["inotify"] = False  # it stays in the words, for the next writable mount
    except errors.InvalidArgument as error:
        if not inherited:
            raise
        raise errors.InvalidArgument(f"{error}; {remembered_text(inherited)}") from None
    values["words"] = effective_words([*inherited, *words])
    values.setdefault("fsname", name if subtree == "/" else f"{name}:{subtree}")
    if not mountpoint:
        _check_without_mount(values["words"], subtree)
    if "client" in values:
        _check_client(values["words"], values)
        values.setdefault("state_dir", str(client_directory(uid, mountpoint).path))
    elif "bg" in values["words"]:
        raise errors.InvalidArgument("option bg is for clients only: leave it out, or add client=FILE")
    values["state_dir"] = str(state_directory(environ, uid, values.get("state_dir")).path)
    return MountOptions(name=name, subtree=subtree, mountpoint=mountpoint, **values)


def _check_combination(values: Mapping[str, Any]) -> None:
    """Raises InvalidArgument if an option lacks another that it needs, or contradicts one."""
    check_tls("http", values, "other hosts would send their tokens unencrypted")
    if values.get("trusted_proxy") and not values.get("http"):
        raise errors.InvalidArgument(
            "option trusted_proxy needs an HTTP address: add http=HOST:PORT, or clear it with trusted_proxy="
        )
    if values.get("outage_reads") and values.get("consistency") == "stale":
        raise errors.InvalidArgument(
            "option outage_reads limits how long reads continue without a majority, but consistency=stale "
            "allows them indefinitely: give only one of the two"
        )
    for option in _OF_FEATURES.values():
        option.check(values)


def _check_without_mount(words: Sequence[str], subtree: str) -> None:
    """Raises InvalidArgument for a setting that only a mount can honour."""
    if subtree != "/":
        raise errors.InvalidArgument(
            f"the subtree {subtree} needs a mount, and this member has none: give only the cluster's name"
        )
    for word in words:
        if _key(word) in _FOR_MOUNTS:
            remedy = f"clear it with -o {_key(word)}=" if is_remembered(word) else "leave it out"
            raise errors.InvalidArgument(f"option {word} needs a mount, and this member has none: {remedy}")


def _check_client(words: Sequence[str], values: Mapping[str, Any]) -> None:
    """Raises InvalidArgument for an option that only a member can honour."""
    for word in (*words, *(["create"] if values.get("create") else [])):
        if _key(word) in _FOR_MEMBERS or word == "consistency=stale":
            raise errors.InvalidArgument(
                f"option {word} is for members, but client= makes this mount a client: leave it out"
            )


def is_client(option_lists: Sequence[str]) -> bool:
    return any(_key(word) == "client" for word in split_options(option_lists))


def changed_words(words: Sequence[str], option_lists: Sequence[str]) -> list[str]:
    """Returns the `words` of a running mount, with the options of `option_lists` in place of those that set
    the same. Raises InvalidArgument.
    """
    new = list(split_options(option_lists))
    fields = given_options(option_lists).keys()
    staying = _inherited(words, new) + [word for word in words if not is_remembered(word)]
    return [*(word for word in staying if not fields & given_options([join_options([word])])), *new]


def state_directory_from_options(
    option_lists: Sequence[str], environ: Mapping[str, str], uid: int
) -> StateDirectory:
    """Returns the state directory that `parse_mount` will choose for these options. Raises
    InvalidArgument.
    """
    words = [word for word in split_options(option_lists) if _key(word) == "state_dir"]
    return state_directory(environ, uid, given_options([join_options(words)]).get("state_dir"))


def is_remembered(word: str) -> bool:
    """Returns whether the next mount inherits this option."""
    return word in _REMEMBERED_SWITCHES or _key(word) in REMEMBERED


def remembered_name(word: str) -> str | None:
    """Returns the name of the option that a word sets or clears, if the node remembers that and a restart can
    change it. So `inotify` and `noinotify` have one name, and `ro` and `acl` have none.
    """
    declared = _SWITCHES.get(word) or _VALUES.get(_key(word))
    if declared is None or not declared.option.is_remembered or declared.option.is_fixed:
        return None
    return declared.keys[0]


def is_for_daemon(word: str) -> bool:
    """Returns whether the daemon uses this option.

    False for options that only mount(8), fstab(5) and systemd read, and for `rw`, which mount(8) always adds.
    """
    return word != "rw" and (_key(word) in _SWITCHES or _key(word) in _VALUES)


def remembered_text(words: Iterable[str]) -> str:
    """Returns a message that lists which of these options the node remembers, or "" if none."""
    # Nearly every node remembers `acl`, which is the cluster's setting and explains no surprise.
    remembered = join_options(word for word in words if is_remembered(word) and word != "acl")
    if not remembered:
        return ""
    hint = " (-o NAME= clears a value)" if "=" in remembered else ""
    return f"this node remembers {remembered}{hint}"


def _key(word: str) -> str:
    return word.partition("=")[0]


def _inherited(last_words: Sequence[str], words: Sequence[str]) -> list[str]:
    """Returns the options that a mount with `words` inherits from the previous one.

    Clearing an address, its certificate or its key clears both the certificate and the key.
    """
    replaced = {_key(word) for word in words}
    if FORGET in words:
        # `acl` stays, because a mount without it would widen rights. No restart could change `joinable`.
        forgotten_switches = [word for word in _REMEMBERED_SWITCHES if not _SWITCHES[word].option.is_fixed]
        replaced |= {*REMEMBERED, *forgotten_switches}
    replaced |= {word for word in _REMEMBERED_SWITCHES if _SWITCHES[word].opposite in replaced}
    if "http=" in words:
        replaced.add("trusted_proxy")
    for name in _WITH_TLS:
        if {f"{name}=", f"{name}_cert=", f"{name}_key="} & {*words}:
            replaced |= {f"{name}_cert", f"{name}_key"}
    return [word for word in last_words if is_remembered(word) and _key(word) not in replaced]


def effective_words(words: Sequence[str]) -> tuple[str, ...]:
    """Returns the options that stay in effect, for `MountOptions.words`.

    Drops overridden, cleared and unknown options, as well as `create` and `state_dir`.
    """
    # Words that override each other share a slot: `ro` and `rw` have the slot "read_only".
    by_slot: dict[str, str] = {}
    for word in words:
        key = _key(word)
        if key in _SWITCHES:
            declared = _SWITCHES[key]
            by_slot[key if key == declared.option.winner else declared.field] = word
        elif key in _VALUES:
            if not _VALUES[key].option.is_repeatable:
                by_slot[key] = word
            elif word == f"{key}=":
                by_slot = {slot: earlier for slot, earlier in by_slot.items() if _key(earlier) != key}
            else:
                by_slot[word] = word
        elif _is_dropped(key):
            by_slot[word] = word
    by_slot.pop("create", None)
    by_slot.pop("state_dir", None)
    # A client remembers nothing, and needs `noinotify` against its default.
    return tuple(word for word in by_slot.values() if "client" in by_slot or not _clears(word))


def _clears(word: str) -> bool:
    """Whether a word only takes a remembered option back to its default, as `metrics=` and `noinotify` do."""
    if word in _SWITCHES:
        declared = _SWITCHES[word]
        return declared.option.is_remembered and declared.option.switches[word] == declared.default
    return word.endswith("=") and word[:-1] in REMEMBERED


def _is_dropped(key: str) -> bool:
    return key in _DROPPED or key.startswith(("x-", "X-"))


def join_options(words: Iterable[str]) -> str:
    """Joins options into one argument of -o, quoting values with commas. The inverse of `split_options`."""
    return ",".join(word.replace("=", '="', 1) + '"' if "," in word else word for word in words)


def given_options(option_lists: Iterable[str], *, sloppy: bool = False) -> dict[str, Any]:
    """Parses options into a dict of `MountOptions` fields.

    A later option replaces an earlier one, except that the values of a repeatable option add up, and that
    nosuid and nodev win wherever they stand. Raises InvalidArgument for a bad option, or for all unknown
    ones together.
    """
    values: dict[str, Any] = {}
    winners: dict[str, Any] = {}
    unknown: list[str] = []
    for word in split_options(option_lists):
        key, has_value, text = word.partition("=")
        if has_value and (key in _SWITCHES or key == FORGET):
            raise errors.InvalidArgument(f"option {key} takes no value: write {key} without '={text}'")
        if _is_dropped(key):
            continue
        if key in _SWITCHES:
            field, _, option = _SWITCHES[key]
            values[field] = option.switches[key]
            if key == option.winner:
                winners[field] = values[field]
        elif key in _VALUES:
            field, default, option = _VALUES[key]
            assert option.read is not None
            if has_value and not text and option.is_remembered:  # NAME= clears it
                values[field] = default
            elif not text:
                raise errors.InvalidArgument(f"option {key} needs a value: write {key}=VALUE")
            elif option.is_repeatable:
                values[field] = (*values.get(field, ()), option.read(key, text))
            else:
                values[field] = option.read(key, text)
        elif key in _REFUSED:
            raise errors.InvalidArgument(f"option {key}: {_REFUSED[key]}")
        else:
            unknown.append(key)
    if unknown and not sloppy:
        causes = "; ".join(map(_unknown, unknown))
        raise errors.InvalidArgument(f"{causes}; `man mount.aspen` lists the options")
    return values | winners


def parse_spec(spec: str) -> tuple[str, str]:
    """Splits NAME[:/subtree] into the name and the normalized subtree. Raises InvalidArgument if either is
    invalid.
    """
    name, has_subtree, path = spec.partition(":")
    if not NAME_PATTERN.fullmatch(name):
        raise errors.InvalidArgument(
            f"{spec!r}: a cluster's name must have 1 to 63 letters, digits, dots, hyphens or underscores, "
            "and begin with a letter or digit; write NAME or NAME:/subtree"
        )
    if has_subtree and not path.startswith("/"):
        raise errors.InvalidArgument(
            f"{spec!r}: the subtree must start with a slash, so write {name}:/{path}"
        )
    parts = [part for part in path.split("/") if part not in ("", ".")]
    if ".." in parts:
        raise errors.InvalidArgument(
            f"{spec!r}: a subtree cannot contain '..': give its path from the root of the mount"
        )
    return name, "/" + "/".join(parts)


def split_options(option_lists: Iterable[str]) -> Iterator[str]:
    """Yields the non-empty options of all -o arguments in order. As in mount(8), a comma inside double quotes
    does not separate options.
    """
    for option_list in option_lists:
        for option in _OPTION.findall(option_list):
            if option.strip():
                yield option.strip().replace('"', "")


def _escaped(text: str) -> str:
    """Escapes an option's value with backslashes and three octal digits, which libfuse decodes.

    pyfuse3 passes on only ASCII, and libfuse ends an option at a comma.
    """
    plain = {byte for byte in range(0x21, 0x7F) if byte not in b"\\,"}
    return "".join(chr(byte) if byte in plain else f"\\{byte:03o}" for byte in os.fsencode(text))


def _unknown(key: str) -> str:
    near = difflib.get_close_matches(key, [*_SWITCHES, *_VALUES, FORGET], n=3)
    hint = f" (did you mean {' or '.join(near)}?)" if near else ""
    return f"unknown option {key!r}{hint}"
