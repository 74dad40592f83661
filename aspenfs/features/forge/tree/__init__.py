"""The directory forge/ of the mount (docs/dev/design/forge.md).

tree.py                 passes the kernel's calls to nodes
nodes.py                the base class of nodes
folders.py              the directories above repositories
mounted_repository.py   what a mount keeps in memory for one repository
principals.py           maps users of this host to the names in policies
bare/                   forge/demo.git/: a bare repository for git
browse/                 forge/demo/: history, issues and patches as plain files
"""
