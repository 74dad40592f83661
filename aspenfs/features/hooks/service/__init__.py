"""Runs hooks in the daemon (docs/dev/design/hooks.md). Their rules and rows are in `../core/`.

service.py           the daemon's entry point: nothing runs until there is a hook or a ticket
scheduler.py         a task for each hook
ownership.py         which node runs a hook, and takeover
worker.py            delivers one hook's events, in order
handlers.py          checks that this node can run a hook, and prepares its handler
host_file.py         reads the host's allowlist
program.py           the exec handler
supervisor.py        the process between the daemon and the program
webhook.py           the webhook handler
forward.py           the forward handler and its ticket
forward_receiver.py  the receiving end of forwards
rpc.py               methods of the control socket
monitor.py           warnings and metrics
"""
