"""Compares random deploys by `git --work-tree` from the forge with the same ones from a disk."""

from tests.support.forge.gits import git, run


def files_in(tree):
    return {str(path.relative_to(tree)): path.is_file() and path.read_text() for path in tree.rglob("*")}


class ComparedSite:
    """A work tree that `nodes` deploy to, and its twin with a repository of its own in `directory`.

    The work tree is on a disk, unless `in_mount` has its path. `source` has main, and the tags v1 to v3.
    """

    def __init__(self, directory, source, name, nodes, chance, in_mount=None):
        self.directory = directory
        self.repository = f"forge/{name}.git"
        self.nodes = nodes
        self.chance = chance
        self.tree = in_mount or directory / "tree"
        self.commands = []
        (directory / "twin").mkdir(parents=True)
        (nodes[0].mountpoint / self.tree).mkdir(exist_ok=True)
        git(source, "clone", "--bare", ".", directory / "twin.git")

    def _outcome(self, repository, tree, command):
        options = f"--git-dir={repository}", f"--work-tree={tree}"
        done = run(self.directory, "git", *options, *command.split())
        # Commits are compared by their trees, since those of the twin have other times.
        head = run(self.directory, "git", *options, "rev-parse", "-q", "--verify", "HEAD^{tree}")
        return done.returncode, head.stdout, files_in(tree)

    def compare(self, command):
        self.commands.append(command)
        top = self.chance.choice(self.nodes).mountpoint
        found = self._outcome(top / self.repository, top / self.tree, command)
        expected = self._outcome(self.directory / "twin.git", self.directory / "twin", command)
        assert found == expected, (self.directory.name, self.commands, found, expected)

    def delete(self, branch):
        """Deletes the deployed branch. A disk refuses such a push, so the twin is detached first."""
        self.commands.append(f"(delete {branch})")
        git(self.directory / "twin.git", "push", self.nodes[0].mountpoint / self.repository, f":{branch}")
        git(self.directory / "twin.git", "update-ref", "--no-deref", "HEAD", branch)
        git(self.directory / "twin.git", "branch", "-D", branch)

    def random_steps(self):
        """Compares each kind of deploy once, and yields after each command."""
        branch = f"of-{self.directory.name}"
        orphan = f"checkout --orphan {branch}"
        stories = [
            ["checkout {}", "checkout -f"],
            ["checkout -f {}", "checkout {}"],
            [f"checkout -b {branch} {{}}", "delete", "reset --hard", orphan, "reset --hard", "checkout {}"],
            [orphan, "commit -m first", "delete", "reset --hard", "checkout {}"],
        ]
        for story in self.chance.sample(stories, len(stories)):
            for step in story:
                if step == "delete":
                    self.delete(branch)
                else:
                    self.compare(step.format(self.chance.choice(["main", "v1", "v2", "v3"])))
                yield


def compare_in_turns(sites):
    for _ in zip(*(site.random_steps() for site in sites), strict=True):
        pass
