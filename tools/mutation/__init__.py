"""The faults that `tools/mutants --generate` makes by itself.

`faults` finds them and rewrites a file so that each has a switch, and `switch` is what that file then calls.
`guard_calls` names the guards whose calls are dropped.
`forks` runs tests in child processes, and `campaign` chooses the faults and tests and reports the verdicts.
`survivors` keeps the list of those that no test catches.
"""
