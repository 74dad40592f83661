"""forge/ as files: bare repositories for git, which finds there what it has on a disk (docs/design/forge.md).

tree.py      the tree: numbers of inodes, and the calls of the kernel
nodes.py     what an inode can be
folders.py   directories above repositories
area.py      one repository: what lies at which path, and what may be made there
arrivals.py  what a rename or link brings into the store: refs, packs, objects
local.py     locks and unfinished files, which belong to one host
people.py    users as policies name them
counted.py   chunks for aspenfs/forge/, counted

And forge/demo/ beside forge/demo.git/ (docs/design/forge-files.md):

shown.py     the base of its nodes; who may see them
browse.py    its top directory
revisions.py branches/, tags/, log/ and other ways to a commit
commits.py   one commit and its files
issues.py    issues/, comments, labels
patches.py   patches/, reviews, checks/
fields.py    what the text of each writable file means
editing.py   when a written text is committed
desk.py      directories with writable files; temporary files of editors
workspace.py what a mount keeps in memory for these
spelling.py  titles and people as names of files
"""
