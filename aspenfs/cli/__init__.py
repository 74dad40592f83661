"""The entry points of the programs, and the `aspen` commands that manage nodes and clusters.

`start.py` starts `aspen`, and `aspen.py` holds its table of commands. Most other modules implement the
command that they are named after.
`mount.py` is `mount.aspen`, and `daemon.py` starts the daemon. A feature's commands are in its own `cli/`
folder, and the code that all commands share is in `console/`.
"""

from aspenfs.host import import_path

# Each program begins in this package, and applications that use `aspenfs.client` never import it.
import_path.put_own_libraries_first()
