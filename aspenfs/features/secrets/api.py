"""What secrets/ offers to other features: its files for a client, a KV mount's kind, and SSH authorities."""

from aspenfs.features.secrets.core.kv.mount_options import is_unversioned as is_unversioned
from aspenfs.features.secrets.core.ssh.engine import SshEngine as SshEngine
from aspenfs.features.secrets.core.ssh.keys import PublicKey as PublicKey
from aspenfs.features.secrets.core.ssh.keys import public_text as public_text
from aspenfs.features.secrets.core.ssh.keys import wire_form as wire_form
from aspenfs.features.secrets.tree.scope import SecretsScope as SecretsScope
from aspenfs.features.secrets.tree.tree import SecretsTree as SecretsTree
from aspenfs.features.secrets.tree.writers import SecretWriter as SecretWriter
