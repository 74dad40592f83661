"""Maps what people type out of habit from vault, etcdctl, gh and the shell to the commands of `aspen`.

`habits.py` applies this table, and `tools/reference` prints it in docs/reference/habits.md. Commas separate
spellings, and a word in capitals stands for a value. `ls` and `rm` also stand for their synonyms.
"""

from typing import Final, NamedTuple


class Habit(NamedTuple):
    typed: str
    ours: tuple[str, ...]
    is_same: bool  # so ours can run in its place; otherwise an error names it
    on: str  # for a flag: our commands or groups on which it counts, or "" for all


def same(typed: str, ours: str, *, on: str = "") -> Habit:
    """Returns a habit for which `ours` means the same as `typed`, and so runs in its place.

    For a flag, `ours` is an option, the name of an argument, or "" for the default.
    """
    return Habit(typed, (ours,), is_same=True, on=on)


def near(typed: str, *ours: str, on: str = "") -> Habit:
    """Returns a habit for which an error suggests `ours`.

    Those are whole command lines that do the same job, with other arguments or a somewhat different effect.
    """
    return Habit(typed, ours, is_same=False, on=on)


_TRACKER: Final = "issue, patch, review"
_LISTS: Final = "issue list, patch list"
_CHECKOUT: Final = "git fetch origin refs/patches/NUMBER/head && git checkout FETCH_HEAD"

# Maps each command of ours that `vault kv` has too to the one that does its job for secrets.
VAULT_KV: Final = {
    "kv get": "secrets get",
    "kv put": "secrets put",
    "kv ls": "secrets ls",
    "kv delete": "secrets rm",
    "kv rollback": "secrets rollback",
}
VAULT_KV_FLAGS: Final = ("mount", "field", "version", "versions", "cas")  # they apply to secrets, not to keys

# Maps a program to its commands and flags.
HABITS: Final = {
    "vault": (
        same("read", "secrets read"),
        same("write", "secrets write"),
        near("kv patch", "secrets patch PATH NAME=VALUE"),
        near("kv undelete", "secrets undelete PATH", "kv rollback KEY"),
        near("kv destroy", "secrets destroy PATH --versions NUMBER"),
        near("kv metadata, secrets metadata", "secrets history PATH"),
        near("kv metadata rm", "secrets rm PATH --all"),
        near("kv metadata put, kv metadata patch", "secrets write secret/metadata/NAME FIELD=VALUE"),
        near("secrets ls", "secrets read sys/mounts", "secrets ls secret/"),
        near("secrets enable", "secrets write sys/mounts/PATH type=TYPE"),
        near("secrets disable", "secrets delete sys/mounts/PATH"),
        near("secrets move", "secrets write sys/remount from=PATH to=PATH"),
        near("secrets tune", "secrets write sys/mounts/PATH/tune NAME=VALUE"),
        same("policy", "secrets policy"),
        same("secrets policy read", "secrets policy show"),
        same("secrets policy write", "secrets policy put"),
        same("auth ls", "secrets read sys/auth"),
        near("auth enable", "secrets write sys/auth/PATH type=TYPE"),
        near("auth disable", "secrets delete sys/auth/PATH"),
        near("login", "login ADDRESS --user NAME", "login ADDRESS --method token"),
        near("token, auth token", "account token create NAME", "account token list"),
        near("token create", "secrets write auth/token/create policies=POLICY ttl=TIME"),
        near("token lookup", "whoami", "secrets write auth/token/lookup token=-"),
        near("token renew", "secrets write auth/token/renew token=-"),
        near("token revoke", "logout", "secrets write auth/token/revoke token=-"),
        near("token capabilities", "access check NAME ACTION PATH"),
        near("operator init", "secrets init --output FILE"),
        near("operator unseal", "secrets unseal"),
        same("operator seal", "secrets seal"),
        near("operator rekey", "secrets rekey --output FILE"),
        same("operator rotate", "secrets write sys/rotate"),
        same("operator key-status", "secrets read sys/key-status"),
        same("operator step-down", "leader transfer"),
        same("operator members, operator raft list-peers", "member list"),
        same("operator raft remove-peer", "member remove"),
        near("operator raft snapshot", "backup FILE", "restore FILE"),
        near("audit ls, audit enable", "audit tail", "audit search"),
        near("unwrap", "secrets write sys/wrapping/unwrap token=-"),
        near("agent", "run --env PATH -- COMMAND"),
        near("server", "demo", "setup", "serve"),
        near("monitor", "requests"),
        same("-format json", "--json"),
        same("-format table", ""),
        same("-format env, --format env", "--env", on="secrets get"),
        same("-mount MOUNT", "MOUNT/PATH", on="secrets"),
        same("-f, -force", "", on="secrets write"),
        near("-address", "login ADDRESS"),
    ),
    "etcdctl": (
        same("get", "kv get"),
        same("put", "kv put"),
        same("del, kv del", "kv delete"),
        near("txn", "kv txn"),
        same("compaction", "kv compact"),
        same("lease", "kv lease"),
        same("kv lease keep-alive", "kv lease keepalive"),
        near("kv lease timetolive", "kv lease list"),
        near("kv lease renew", "kv lease keepalive ID --once"),
        near("elect", "election campaign NAME VALUE", "election observe NAME"),
        near("endpoint, alarm, defrag", "status"),
        near("member add, operator raft join", "ticket create"),
        same("move-leader", "leader transfer"),
        same("snapshot save", "backup"),
        same("snapshot status", "backup --verify"),
        near("snapshot restore", "restore FILE", "snapshot restore NAME PATH"),
        near("make-mirror", "kv import ADDRESS"),
        same("user", "account"),
        same("user get", "identity show"),
        near("account passwd, passwd", "account invite NAME --reset"),
        near("user grant-role", "identity group GROUP --add NAME"),
        near("user revoke-role", "identity group GROUP --remove NAME"),
        near("role", "secrets policy ls", "secrets allow @GROUP keys/PREFIX/"),
        same("-w json, --write-out json", "--json"),
        same("-w table, --write-out table", ""),
        near("--prefix, --keys-only, --from-key", "kv ls PREFIX", "kv ls PREFIX --json", on="kv get"),
        same("--print-value-only", "", on="kv get"),
        same("--rev N", "--revision N", on="kv get, kv ls"),
        same("--rev N", "--from-revision N", on="kv watch"),
        same("--prefix", "", on="kv watch, kv ls"),
        near("--prefix, --rev", "kv watch PREFIX", on="watch"),
        near("--prev-kv", "kv history KEY", on="kv"),
        near("--endpoints", "login ADDRESS"),
    ),
    "gh": (
        same("repo", "forge"),
        same("forge view", "forge show"),
        same("forge edit", "forge set"),
        near("forge clone, clone", "forge show REPO", "git clone PATH, with the path that it prints"),
        near("forge fork", "forge import SOURCE NAME"),
        near("forge sync", "forge mirror REPO ADDRESS"),
        near("browse", "forge show REPO"),
        same("issue view", "issue show"),
        near("issue status", "issue list --assignee USER"),
        near("issue rm", "issue close NUMBER"),
        same("pr", "patch"),
        same("patch view, patch checks", "patch show"),
        near("patch checkout", _CHECKOUT),
        near("patch status", "review waiting", "patch list --author USER"),
        near("patch review", "review approve NUMBER", "review request-changes NUMBER"),
        near("label", "issue label NUMBER LABEL"),
        near("search", "issue list --search WORDS"),
        near("workflow", "hook list", "forge check REPO COMMIT"),
        near("release", "git tag NAME && git push origin NAME"),
        same("auth login", "login"),
        same("auth logout", "logout"),
        same("auth status", "whoami"),
        same("auth setup-git", "login --status --git"),
        same("ssh-key", "account key"),
        same("secret", "secrets"),
        near("secrets set", "secrets put secret/PATH NAME=VALUE"),
        same("-R REPO, --repo REPO", "REPO", on=_TRACKER),
        same("-b TEXT, --body TEXT", "--message TEXT", on=_TRACKER),
        same("--body-file FILE", "--file FILE", on=_TRACKER),
        same("-t TITLE, --title TITLE", "TITLE", on="issue create"),
        same("-t TITLE", "--title TITLE", on="issue edit, patch, account key add"),
        same("-l NAME", "--label NAME", on=_TRACKER),
        same("-a USER", "--assignee USER", on=_TRACKER),
        same("-A USER", "--author USER", on=_LISTS),
        same("-s STATE", "--state STATE", on=_LISTS),
        same("-S WORDS", "--search WORDS", on=_LISTS),
        same("-L N", "--limit N"),
        same("-c, --comments", "", on="issue show, patch show"),
        near("-c, --comment", "issue comment NUMBER -m TEXT", on="issue close"),
        near("--add-label, --remove-label", "issue label NUMBER LABEL", on="issue"),
        near("--add-assignee, --remove-assignee", "issue assign NUMBER USER", on="issue"),
        near("--label, --add-label, --remove-label", "patch label NUMBER LABEL", on="patch"),
        near("--reviewer, --add-reviewer", "review request NUMBER USER", on="patch"),
        same("-B BRANCH, --base BRANCH", "--into BRANCH", on="patch create"),
        same("-H BRANCH, --head BRANCH", "BRANCH", on="patch create"),
        same("-d", "--draft", on="patch create"),
        same("-f, --fill", "", on="patch create"),
        same("-s, --squash", "--method squash", on="patch merge"),
        same("-r, --rebase", "--method rebase", on="patch merge"),
        near("--merge", "patch merge NUMBER --method merge", on="patch merge"),
        same("-d", "--delete-branch", on="patch merge"),
        same("-d TEXT", "--description TEXT", on="forge"),
        same("--default-branch NAME", "--branch NAME", on="forge"),
        same("--public", "", on="forge create"),
        near("--private", "forge create NAME --reader USER", on="forge create"),
        near("--visibility", "forge set REPO --reader USER", on="forge set"),
    ),
    "the shell and git": (
        near("ls", "kv ls PREFIX", "secrets list PATH", "forge list"),
        near("cat", "kv get KEY", "secrets get PATH"),
        near("rm", "kv delete KEY", "secrets rm PATH", "secrets delete PATH"),
        same("kv cat, kv show, kv read", "kv get"),
        same("kv set, kv write", "kv put"),
        same("kv log", "kv history"),
        same("kv tree", "kv ls"),
        near("kv tail", "kv watch PREFIX"),
        near("cp, kv cp, secrets cp", "cp FILE FILE, in the mount"),
        near("mv, kv mv, secrets mv", "mv FILE FILE, in the mount"),
        near("find, grep, kv find, kv grep", "grep -r TEXT FOLDER, in the mount", "kv ls PREFIX"),
        same("secrets cat, secrets show", "secrets get"),
        same("secrets log", "secrets history"),
        near("secrets share", "secrets allow USER PATH"),
        near("kv share, kv allow", "secrets allow USER keys/PREFIX/"),
        near("secrets unshare", "secrets disallow USER PATH"),
        same("forge mv", "forge rename"),
        near("forge log", "forge reflog REPO"),
        near("topic cat, topic tail", "topic consume TOPIC --follow"),
        same("log, history", "changes"),
        near("diff, kv diff", "changes kv/KEY --diff"),
        near("undo, revert, secrets undo", "changes --undo"),
        near("kv undo", "kv rollback KEY", "changes --undo"),
        same("id", "whoami"),
        near("df, du", "status", "quota list"),
        near("mount", "init CLUSTER DIRECTORY", "join TICKET DIRECTORY", "attach DIRECTORY"),
        near("umount", "umount DIRECTORY"),
        near("-r, -rf, --recursive", "kv delete --prefix FOLDER/", on="kv delete"),
        near("-r, -rf, --recursive", "rm -r FOLDER, in the mount", on="secrets rm"),
        same("-a, -R, --recursive", "", on="kv ls"),
        same("-la, -al, -lh", "--long", on="kv ls"),
        near("-l, -R, --recursive", "ls -lR FOLDER, in the mount", on="secrets ls"),
        near("-s, --short", "status", on="status"),
    ),
}
_OTHER_PROGRAMS: Final = ("git", "cp", "mv", "rm", "ls", "grep", "umount")


def spelled_out(ours: str) -> str:
    """Returns a command line of the table with its program."""
    return ours if ours.split()[0] in _OTHER_PROGRAMS else f"aspen {ours}"
