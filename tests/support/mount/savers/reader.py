"""The second user beside the savers: reads each directory that arrives on its input, as a service would.

It prints how many files it has read, and then its faults. It runs as a script, without aspenfs.
"""

import os
import sys


def read(path):
    with open(path, "rb", buffering=0) as file:
        found = os.fstat(file.fileno())
        file.read()
    if "/secrets/" in path and (found.st_uid != os.getuid() or found.st_mode & 0o077):
        raise OSError(f"{path} has the owner {found.st_uid} and the mode {found.st_mode:o}")


def main():
    count, faults = 0, []
    while lines := os.read(0, 1 << 20).decode().splitlines():  # of a backlog, only the last is still in use
        for name in sys.argv[1:]:
            try:
                read(path := f"{lines[-1]}/{name}")
                count += 1
            except FileNotFoundError:
                continue
            except OSError as error:
                if "/secrets/" in path or not isinstance(error, PermissionError):  # a key may be private
                    faults.append(f"the second user: {error}")
    print(count, *faults[:10], sep="\n")


if __name__ == "__main__":
    main()
