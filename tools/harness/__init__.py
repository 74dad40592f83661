"""The harness of `tools/bench` and `tools/stress`, whose runs are in tools/benchmarks and tools/stress_runs.

`dispatch` is the command line, `fixtures` starts what a run needs, and `figures` measures and reports.
"""
