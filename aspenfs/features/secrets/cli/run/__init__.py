"""`aspen run`: starts a program with secrets as its variables, and restarts or signals it at changes."""
