"""The suite that every Store passes.

A test class derives from `Conformance` and gives `open`; `test_memory_store.py` shows how. Cases use
nothing but the Store port: no revision is assumed to be a given number, keys of `c/` may be there from
the start, and an entry of the store's own may come in between.
"""

from tests.support.state_machine.cases_lease import CommitCases, LeaseCases, OnceCases
from tests.support.state_machine.cases_level import LevelCases
from tests.support.state_machine.cases_read import ReadCases
from tests.support.state_machine.cases_txn import TxnCases
from tests.support.state_machine.cases_watch import WatchCases
from tests.support.state_machine.subject import FakeClock, FakeEntropy, Subject

__all__ = ["Conformance", "FakeClock", "FakeEntropy", "Subject"]


class Conformance(TxnCases, ReadCases, WatchCases, LeaseCases, OnceCases, CommitCases, LevelCases):
    """All cases. Abstract: see `open`."""
