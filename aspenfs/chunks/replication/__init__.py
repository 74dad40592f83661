"""Replicates chunks between the nodes of a cluster, outside the Raft log
(docs/dev/design/chunk-replication.md).

replicator  ChunkReplicator: the interface for the file system, the store and the daemon; start here
push        sends new chunks to the other nodes, until a majority has them on disk
peer_space  tracks whether a majority has space for the chunks of speculative writes
fetch       gets chunks from other nodes, for readers and read-ahead
receive     handles the chunk requests of other nodes
repair      finds and fetches referenced chunks that this node lacks
garbage     finds stored chunks that are no longer referenced
pins        protects chunks from collection while another node is about to reference them
group_sync  shares one sync among concurrent callers
wire        the requests between nodes
"""
