"""A member that `aspen setup` has made, from which laptops get the portable `aspen`."""

import json

from tests.support.mount.mounting import read_pid
from tests.support.mount.networks import free_port
from tests.support.portable.laptop import Laptop

PASSWORD = "a-long-password"


class Member:
    def __init__(self, node):
        self.node = node
        node.extra |= dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "ASPEN_CONFIGURATION_DIR"), str(node.base))
        setup = "setup", "demo", str(node.mountpoint), *node.addresses, "--no-unit", "--json"
        self.url = json.loads(node.aspen(*setup, f"--https-port={free_port()}"))["url"]
        node.pid = read_pid(node.state / "daemon.pid")
        self.authority = node.base / "ca.pem"
        self.authority.write_text(node.sh("cat secrets/aspen-https/ca.pem"))
        node.aspen("secrets", "put", "secret/app/db", "DB_PASSWORD=hunter2")

    def admit(self, name, home):
        """Returns the laptop of a new administrator, who has pasted the line of `aspen account add`."""
        adding = "account", "add", name, "--admin", "--password-file", "-", "--json"
        laptop = Laptop(home)
        laptop.says(json.loads(self.node.aspen(*adding, stdin=PASSWORD.encode()))["install"], PASSWORD)
        return laptop

    def browse(self, path, *options, **form):
        jar = f"{self.node.base}/cookies"
        command = ["curl", "-fsS", "--noproxy", "*", "--cacert", str(self.authority), "-b", jar, "-c", jar]
        for name, value in form.items():
            command += ["--data-urlencode", f"{name}={value}"]
        return self.node.run(*command, *options, "-H", f"Origin: {self.url}", self.url + path).stdout.decode()
