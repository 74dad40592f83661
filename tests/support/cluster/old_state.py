"""A state database made into one of release 0.1.0, or into one without free pages."""

import os
from pathlib import Path

from aspenfs.cluster.state import format as stateformat
from aspenfs.cluster.state.checksums import HEAD, TAIL
from aspenfs.cluster.state.database import StateDb


def unseal(directory: Path) -> None:
    """Takes every seal out of the state database in `directory`."""
    state = StateDb(directory)
    with state._env.begin(write=True) as txn:
        for database in state._databases[:3]:
            for key, stored in list(txn.cursor(database)):
                if key != stateformat.KEY:
                    txn.put(key, stored[HEAD:TAIL], db=database)
        txn.put(stateformat.KEY, b"\x01", db=state._databases.meta)
    state.sync()
    state.close()


def compact(directory: Path) -> Path:
    """Leaves out free pages, so that a changed byte is in one that is in use, as a rule; the file."""
    state = StateDb(directory)
    state.copy_to(directory / "compact")
    state.close()
    os.replace(directory / "compact" / "data.mdb", directory / "data.mdb")
    return directory / "data.mdb"
