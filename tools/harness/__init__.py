"""The harness of `tools/bench` and `tools/stress`, whose runs are in tests/bench and tests/stress.

`dispatch` is the command line, `fixtures` starts what a run needs, and `figures` measures and reports.
"""
