"""A deterministic simulator: runs the real Raft, log and store code on simulated disks, clocks and networks.

One seed determines a whole run, including its faults. `simulation.py` drives a run, `workloads/` has the
clients, and `invariants.py` and `consistency/` have the checks. `sabotage.py` tests the checks with
deliberate bugs.
"""
