"""Running hooks on a real node (docs/design/hooks.md). Their rules and rows are in `events/hooks/`.

service.py     what the daemon calls: nothing runs until there is a hook or a ticket
running.py     a task for each hook
ownership.py   which node runs a hook, and takeover
worker.py      one hook on its owner: event after event
handlers.py    whether this node can run a hook, and with what
host_file.py   the host's own file
program.py     the exec handler; `warden.py` is the process between the daemon and the program
webhook.py     the webhook handler
forward.py     the forward handler and its ticket; `inlet.py` is the receiving end
control/server.py     methods of the control socket
"""
