"""A job's program in Python. `jobs.py` describes its arguments. It runs on the system's Python."""

import os
import sys

for step in sys.argv[1:]:
    verb, _, argument = step.partition("=")
    if verb == "wait":
        os.read(int(argument), 1)
    elif verb == "mark":
        open(argument, "w").close()
    elif os.environ["APPEND_TO"]:
        with open(os.environ["APPEND_TO"], "a") as output:
            print(argument, file=output)
    else:
        print(argument, flush=True)
