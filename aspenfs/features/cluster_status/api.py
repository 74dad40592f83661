"""What cluster/ offers to other features: a subdirectory of their own, by `ClusterTree.attach`."""

from aspenfs.features.cluster_status.tree.tree import SUBDIRECTORY as SUBDIRECTORY
from aspenfs.features.cluster_status.tree.tree import ClusterTree as ClusterTree
