"""Every bound of aspenfs, with its unit and its reason. Relations between bounds are asserted below."""

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30

# --- keys, values, transactions (the floor that etcd v3 offers) ---
KEY_BYTES_MAX = 1024  # a user key, without its keyspace prefix
VALUE_BYTES_MAX = 1 * MIB  # a value of kv/
STORE_KEY_BYTES_MAX = 4 * KIB  # any key inside the store (history keys escape and add a revision)
TXN_OPS_MAX = 128
TXN_BYTES_MAX = 1 * MIB + 64 * KIB  # encoded; one largest value and its overhead

# --- files ---
NAME_BYTES_MAX = 255  # a directory entry (POSIX NAME_MAX; what statfs reports)
SYMLINK_BYTES_MAX = 4095  # PATH_MAX - 1
FILE_BYTES_MAX = 1 << 46  # 64 TiB; EFBIG beyond
XATTR_VALUE_BYTES_MAX = 64 * KIB  # XATTR_SIZE_MAX of the kernel
XATTR_LIST_BYTES_MAX = 64 * KIB  # XATTR_LIST_MAX
XATTR_BYTES_MAX = 1 * MIB  # all values of an inode: one transaction removes them with it
LINKS_MAX = 65_000  # as ext4
INLINE_WRITE_BYTES_MAX = 16 * KIB  # larger writes go to blobs (measured threshold)
INLINE_EXTENT_BYTES_MAX = 64 * KIB  # an extent grown by small appends becomes a blob at this size
CHUNK_BYTES_MAX = 1 * MIB  # one blob; also FUSE's max_write
COPY_BYTES_MAX = 1 * GIB  # by one copy_file_range(2), which no signal ends; the caller goes on with the rest
SESSION_TTL_MS = 15_000  # a host silent for so long loses what it alone kept of unlinked files
SESSION_KEEPALIVE_MS = 5_000  # it says so often that it lives: two may get lost
TAKE_QUIET_MS = 2_000  # an inode is taken only if no other node has changed it for so long
TAKE_BACKOFF_MS = 5_000  # after GRANT_RECALLS_MAX, a node takes no files on speculation for so long
NEIGHBOURS_MAX = 100  # inodes that one transaction takes or releases: a compare and an operation each
GRANT_RENEW_MS = 10_000  # new marks name one grant for so long; its inodes are given up together
GRANT_IDLE_MS = 60_000  # a grant that is not used for so long is given up: a dead holder delays others
GRANTS_MAX = 64  # of one node; each round reads them all
GRANT_RECALLS_MAX = 8  # recalls of different inodes, a commit each, after which the whole grant ends
GRANT_READS_MAX = 64  # requests of readers without a change, after which a `nowsync` holder gives up
RECALL_REQUEST_MS = 1_000  # timeout of a request to a holder, which answers after half of it at the latest
RECALL_REQUESTS_MAX = 16  # to a holder that answers that it is still committing
RECALL_SILENT_MS = 2_000  # from a recall through the log to force, while the holder commits nothing
RECALL_UNREACHABLE_MS = 500  # the same if the link to the holder is down: it is probably dead
RECALL_WAIT_MS_MAX = 30_000  # the same while it goes on committing
LOCKS_MAX = 1_024  # ranges of one file, held or waited for, on all hosts; ENOLCK beyond it
LOCK_HOSTS_MAX = 45  # that have any of them: a change compares two things of each

# --- chunk store ---
BLOB_SEGMENT_BYTES = 64 * MIB  # the unit of collection; more files below it, longer copying above
BLOB_CACHE_BYTES = 32 * MIB  # verified chunks in memory: some 30 sequential readers
BLOB_OPEN_FILES_MAX = 64  # handles of sealed segments kept open

# --- requests to an object store ---
BUCKET_PATIENCE_S = 30.0  # a request is retried for so long, which outlasts a restart of the store
BUCKET_RETRY_AFTER_S_MAX = 60.0  # one wrong header must not stop all requests for hours
BUCKET_PUTS_MAX = 8  # uploads at once, each with a thread and a connection
BUCKET_REQUESTS_MAX = 16  # other requests at once
BUCKET_PAGE_NAMES = 1_000  # in one listing: the most that S3 returns
BUCKET_ANSWER_BYTES_MAX = 64 * MIB  # of an object that is read without a length
BUCKET_PROBE_S = 60.0  # between two checks of a store that works; providers charge for each
CACHE_BYTES_MIN = 16 * MIB  # a smaller cache could not hold what is read ahead

# --- log and state ---
DAEMON_LOG_BYTES_MAX = 16 * MIB  # a longer daemon.log moves to daemon.log.1
WAL_SEGMENT_BYTES = 64 * MIB
WAL_FRAME_BYTES_MAX = 4 * MIB
AUDIT_FILE_BYTES = 16 * MIB  # of the audit trail, allocated when a file begins: some 50,000 accesses
AUDIT_FILES_MAX = 64  # kept; the oldest goes when a new one begins
RESERVE_BYTES = 64 * MIB  # kept back for deleting on a full disk; half of a blob segment is moved into it
OVERLAY_BYTES_MAX = 64 * MIB  # accepted but not yet applied; beyond it writers wait for the disk
APPLY_BATCH_KEYS_MAX = 16_384  # in one transaction of the state; a larger one only costs memory
DAMAGED_ROWS_MAX = 100  # of the state, kept to be told of
START_CHECK_S = 1.0  # for a look at the whole state database before the mount; a larger one gets it later
SCRUB_PERIOD_S = 86_400  # between two looks at the whole state database while it serves
WAY_BACK_S = 86_400  # from the first start of a newer release on, release 0.1.0 can open a lone node's state
SEAL_ROWS = 1_024  # of an older release, given their checksum in one transaction of the state: some 3 ms
SYNC_INTERVAL_MS = 250  # accepted work that nobody waits for is fsynced this often
HISTORY_REVISIONS = 10_000  # revisions of user keys kept readable before compaction
WATCH_BUFFER_BATCHES = 1_024  # recent ones, kept for all watchers together
WATCH_BUFFER_BYTES = 16 * MIB  # of keys and values in them
COMPACT_REVISIONS_MAX = 1_000  # revisions that one log entry forgets: apply stays short
COMPACT_EFFECTS_MAX = 10_000  # and effects after which it takes no further revision
LEASE_EXPIRE_MAX = 1_000  # leases that one log entry ends; the others are next
TXN_DELETED_KEYS_MAX = 10_000  # keys that the range deletions of one transaction may remove
DEDUP_REVISIONS = 100_000  # log entries for which a client's last result is kept
DEDUP_RESULT_BYTES_MAX = 64 * KIB  # what is kept of it; a larger one is refused
LEASE_RETURN_MS = 3_000  # that a user's lease lasts at least after an outage, for its holder to reconnect
LEASE_OUTAGES_MAX = 64  # that a node remembers, to prolong leases by them
LEASE_TIME_WRITE_MS = 5_000  # at least, between two entries by which a node alone writes log time down
LEASE_TTL_MS_MAX = 10 * 365 * 86_400_000  # ten years; with the time it fits 63 bits of ns
ATTRIBUTES_MAX = 64  # per record
ATTRIBUTE_BYTES_MAX = 4 * KIB  # one value
INODE_BLOCK = 4_096  # inode ids a host reserves at a time

# --- consensus ---
TICK_MS = 50  # the core's unit of time
HEARTBEAT_TICKS = 2  # a leader's sign of life
ELECTION_TICKS = 14  # silence after which a follower stands for election: 7 heartbeats; twice that at most
READ_LEASE_MS = 500  # of a follower; commits wait so long for a holder that has died
READ_LEASE_LATE_TICKS_MAX = 3  # at which a holder is a tick behind the majority; a single hiccup is forgiven
READ_LEASE_PAUSE_TICKS = 200  # a holder that is late so often within this time has no lease for this time
READ_PENDING_BYTES_MAX = 256 * KIB  # of unapplied entries that a read examines; it waits for more than that
CLOCK_DRIFT_PPM_MAX = 1_000  # between two voters' clocks, as a lease supposes. ntpd slews one by 500 at most;
# chronyd by up to 83,333. Until ClockWatch has noticed a wrong rate, a lease's margin covers 17,000.
CLOCK_DOUBT_PPM = CLOCK_DRIFT_PPM_MAX // 2  # between the own clock and a voter's; beyond it no leases here
CLOCK_SAMPLE_S = 5  # between two looks at a voter's clock
CLOCK_READINGS = 3  # of it at each look; the one with the shortest round trip counts
CLOCK_SAMPLES_MAX = 12  # kept of the last minute; of each minute before the best one:
CLOCK_MINUTES_MAX = 10  # so that long round trips do not hide for ever what a clock gains
CLOCK_CLEAN_S = 60  # so long a clock must have run well before leases rest upon it again
CLOCK_LEAP_MS = 1  # boot time ahead of running time by so much at once: the machine slept
PROPOSAL_TIMEOUT_MS = 10_000  # a proposal or read that has no majority by then fails with NoQuorum
UNSEAL_MAJORITY_S = 30  # a mount with unseal= waits so long for a majority; systemd gives a mount 90 s
ACL_ANSWERS_S = 2  # and one without `acl` so long for other members to report whether the cluster has it
PROPOSALS_BYTES_MAX = 64 * MIB  # proposed here and not yet resolved; beyond it writers wait
AHEAD_TXNS_MAX = 2_048  # accepted ahead of the log and not applied; beyond it writers wait
AHEAD_BYTES_MAX = 16 * MIB  # and their bytes, with those of the chunks that they name
AHEAD_AGE_MS_MAX = 1_000  # and the age of the oldest: it bounds the span of work that can be lost
AHEAD_NO_SPACE_MS = 3_000  # such work is lost when a majority has had no space for its chunks for so long
AHEAD_STALL_MS = 120_000  # or when they fail otherwise for so long, while the cluster has a leader
AHEAD_REST_MS = 60_000  # after either, the node accepts nothing ahead of the log for so long
GROUP_DELAY_MS = 25  # an accepted transaction that no caller waits for is proposed after so long
GROUP_INTERVAL_MS = 100  # but not sooner after the last group: each costs every node a sync
GROUP_OPS_MAX = 1_024  # in one group; evaluating them takes some 5 ms
GROUP_BYTES = 512 * KIB  # of one group, unless its only transaction is larger
RAFT_APPEND_BYTES_MAX = 1 * MIB  # entries in one append message, or one entry that is larger
RAFT_APPEND_ENTRIES_MAX = 32_768  # and entries; what one message may make a receiver allocate
RAFT_INFLIGHT_MESSAGES_MAX = 256  # appends on their way to one follower
RAFT_INFLIGHT_BYTES_MAX = 16 * MIB  # and their bytes
RAFT_UNCOMMITTED_BYTES_MAX = 64 * MIB  # in a leader's log behind its commit index; beyond it proposals wait
RAFT_UNAPPLIED_BYTES_MAX = 64 * MIB  # committed and not yet applied on a node; beyond it appends are dropped
RAFT_BUSY_COMMITS = 4  # in one tick; from this rate on, deferring appends saves messages and syncs
RAFT_DEFER_MS = 10  # for which a busy leader defers an append that no caller waits for
RAFT_APPLY_BYTES_MAX = 4 * MIB  # handed out for applying in one turn
RAFT_READS_MAX = 4_096  # read requests that a leader keeps waiting; more are dropped, to be asked again
RAFT_CONTEXT_BYTES_MAX = 1 * KIB  # of a message or a change of the configuration
RAFT_LOG_BYTES_MAX = 32 * MIB  # entries in memory for followers that lag; who lags more gets a snapshot
LEARNER_LAG_MAX = 1_000  # entries behind the leader with which a learner may become a voter
PEER_REQUEST_BYTES_MAX = 4 * MIB  # one request or answer between nodes
CHUNK_PIN_S = 120  # a chunk pushed or asked for is spared by collection so long, whatever names it
CHUNK_PINS_MAX = 512 * KIB  # such chunks on one node, some 110 bytes each; more are refused for a while
CHUNK_PUSH_BYTES_MAX = 64 * MIB  # of chunks held in memory until a majority has them; others are read again
CHUNK_PUSH_REQUESTS_MAX = 4  # to one peer at once: the link works while the peer's disk does
CHUNK_PUSH_QUEUE_MAX = 4_096  # chunks that one peer lags behind; what a majority has is then left to repair
CHUNK_ASK_MAX = 1_024  # digests in one request; looking for them takes some 3 ms
CHUNK_FACTS_MAX = 4_096  # chunks of which this node remembers who has them
CHUNK_FETCH_AHEAD_BYTES = 16 * MIB  # of a file, fetched behind a chunk that a reader waits for
CHUNK_FETCH_AHEAD_MAX = 256  # and chunks
CHUNK_FETCH_REQUESTS_MAX = 4  # for chunks that nobody waits for yet, at once
CHUNK_MISSING_MAX = 64 * KIB  # known to be missing here, some 200 bytes each; a walk finds the others later
SMALL_CHUNK_BYTES = 128 * KIB  # a chunk below it is taken for a whole file, any other for part of a stream
OBJECT_BYTES = 8 * MIB  # an object is full with the chunk that reaches this size
OBJECT_CHUNKS_MAX = TXN_OPS_MAX - 8  # in one object: one transaction registers them all
OBJECT_UPLOADS_MAX = 4  # objects that a node uploads at once, each in memory
OBJECT_QUEUE_MAX = 64 * KIB  # chunks or objects in each list of work, some 250 bytes each
OBJECT_RANGE_BYTES = OBJECT_BYTES  # read ahead by one request
OBJECT_READS_MAX = 8  # such requests at once
OBJECT_AHEAD_BYTES = 32 * MIB  # of a file, ahead of a sequential reader
OBJECT_WAIT_S = 60  # a writer waits so long for an object store that takes nothing: enough for its restart
OBJECT_GRACE_S = 300  # a chunk keeps its location so long after its last name went
SNAPSHOT_AGE_MAX_S = 600  # a snapshot being sent pins pages of the state so long at most
SNAPSHOT_IDLE_S_MAX = 60  # and is dropped when nobody has read from it for so long
SNAPSHOTS_MAX = 2  # being sent at a time; who asks for more waits
SNAPSHOT_BLOCK_BYTES = 1 * MIB  # of rows in one answer, or one row that is larger
SNAPSHOT_GROWTH_BYTES_MAX = 8 * GIB  # the state's file, which never shrinks, may grow on its account
SNAPSHOT_FREE_BYTES_MIN = 256 * MIB  # with less left on the disk it is dropped
DIGEST_PERIOD_S = 300  # between two comparisons of the states of members; longer where it costs more than:
DIGEST_MEAN_PERCENT = 1  # of one core, on the average, for walking over the state
DIGEST_PERCENT = 10  # of one core while it does
DIGEST_HURRY_PERCENT = 50  # when somebody waits, or when pinned pages have made the state's file grow by
DIGEST_HURRY_BYTES = 64 * MIB
DIGEST_GROWTH_BYTES_MAX = 1 * GIB  # a walk on whose account it has grown by so much is given up
DIGEST_AGE_MAX_S = 3_600  # and one that takes longer: some 700 M rows
DIGEST_AGAIN_S = 10  # to the next comparison, when states differed or a member did not tell
BACKUP_FRAME_BYTES_MAX = 3 * MIB  # one frame: a block of rows or a chunk; what a reader holds in memory
BACKUP_DIGESTS_BYTES = 16 * MIB  # names of chunks in memory; the others are in a file meanwhile

# --- between nodes ---
PEER_PORT = 7420
PEER_FRAME_BYTES_MAX = PEER_REQUEST_BYTES_MAX + 64 * KIB  # what may be sent in one piece
PEER_GREETING_BYTES_MAX = 16 * KIB  # of a frame from who has not said yet who it is
PEER_ITEMS_MAX = 128 * KIB  # of one array or map in a frame; what a decoder may allocate at once
PEER_BATCH_BYTES = 1 * MIB  # of what waits, sent in one go; what comes after it waits no longer than that
PEER_QUEUE_BYTES_MAX = 32 * MIB  # Raft messages waiting for one peer; beyond it they are dropped
PEER_REQUESTS_MAX = 64  # under way on one link; more wait their turn
PEER_REQUESTS_BYTES_MAX = 16 * MIB  # and their bytes
PEER_SMALL_REQUEST_BYTES = 64 * KIB  # a larger one goes over the bulk link, whatever its kind
PEER_STRANGERS_MAX = 64  # connections that have not said yet who they are; the oldest makes room
PEER_HANDSHAKE_S = 5  # until then a connection has said who it is, or is closed
PEER_CONNECT_S = 2  # for one address
PEER_PING_MS = 1_000  # a link says something at least this often
PEER_IDLE_MS = 4_000  # a link that heard nothing for so long is dead
PEER_BACKOFF_MS_MIN, PEER_BACKOFF_MS_MAX = 50, 1_000  # between attempts to connect, half of it random
PEER_LINK_BYTES_MAX = 128 * GIB  # then a new connection: one AES-GCM key is good for 388 GB (RFC 8446 §5.5)
PEER_LINK_S_MAX = 86_400  # and after this time: certificates are looked at again
PEER_ADDRESSES_MAX = 8  # of one node
PEER_SEEK_S = 60  # members are looked for at addresses that somebody names by `aspen member find`
PEER_SEEK_ADDRESSES_MAX = 64  # and at so many
PEER_PREVIOUS_NONCES_MAX = 32  # whose marks a node tells: nobody can say whose an older start was
PEER_ADDRESS_BYTES_MAX = 270  # a DNS name of 253 bytes, its port, brackets
NODE_NAME_BYTES_MAX = 64  # as host names of Linux
MEMBERS_MAX = 64  # that are not removed; each mount is one
TICKET_TTL_S_MAX = 30 * 86_400
TICKET_KEPT_S = 7 * 86_400  # an expired ticket is known as such so long
TICKETS_MAX = 1_000  # open at the same time
JOIN_FAILURES_MAX = 10  # wrong secrets from one address in a row; then one every JOIN_FAILURE_S
JOIN_FAILURE_S = 6
JOINS_MAX = 8  # under way at one node; each holds a connection until the leader has answered
CERTIFICATE_S = 365 * 86_400  # of a node; renewed when two thirds are over
CA_CERTIFICATE_S = 20 * 365 * 86_400
CA_CHECK_S = 10  # between two looks at certificates; a change in the store is seen at once
REPORT_S = 2  # between two reports of a member on what is wrong with it
RELEASE_CHARS_MAX = 40  # of a version, in a report
REPORT_PROBLEMS_MAX = 16  # in one report
REPORT_PROBLEM_BYTES_MAX = 2 * KIB  # of a cause, and of an advice
WALL_CLOCKS_APART_S = 10  # between two members; beyond it one of them is called wrong

# --- what is shown of the cluster ---
LOSSES_MAX = 5  # of accepted changes, that the status lists; the log has all
LOST_PATHS_MAX = 100  # that are named for one loss
LOST_INODES_MAX = 65_536  # whose next fsync reports a loss; some 100 bytes each
EVENTS_MAX = 400  # in cluster/events, some 100 bytes each; then the older half goes, and the log has all

# --- secrets ---
SECRET_METADATA_BYTES_KEPT = 32 * MIB  # decrypted, for each KV mount: some 25,000 secrets with one version

# --- control socket ---
CONTROL_FRAME_BYTES_MAX = 4 * MIB  # one message: a transaction or one page of a listing
CONTROL_ITEMS_MAX = 4_096  # of one array or map in a message; what a decoder may allocate at once
CONTROL_CONNECTIONS_MAX = 4_096  # of clients that may stay and watch; fewer under a low limit on open files
CONTROL_SPARE_CONNECTIONS = 64  # beyond those, for short requests: the operator gets in; more get Overloaded
CONTROL_SPARE_SECONDS_MAX = 10  # one of those without a request under way is closed after that
CONTROL_REQUESTS_MAX = 64  # under way on one connection, watches among them; more get Overloaded
CONTROL_HELLO_SECONDS_MAX = 10  # a peer that has not said what it is by then is closed
CONTROL_UNREAD_BYTES_MAX = 32 * MIB  # of answers that clients have not read, on all connections together
CONTROL_STALL_SECONDS = 2  # a client that reads nothing for so long may be disconnected when that is exceeded
CONTROL_PROGRESS_SECONDS = 5  # between two reports of progress to a quiet watch of keys
CONTROL_LEADERLESS_SECONDS = 3  # without a leader before watchers are notified; longer than an election
CONTROL_PAGE_KEYS = 512  # records in one page; the loop serves others between pages
CONTROL_PAGE_BYTES = 256 * KIB  # a page is closed once it holds this much
CONTROL_DELETE_KEYS = 256  # keys that one step of a deletion by prefix removes; some ms of the loop

# --- open files of the daemon ---
OPEN_FILES_MAX = 65_536  # it raises its soft limit to this, as far as the hard one allows
OPEN_FILES_RESERVED = 256  # no client gets these: they are for the log, chunks, peers and child processes

# --- the metrics address ---
METRICS_CONNECTIONS_MAX = 8  # scrapers at once; more wait
METRICS_IDLE_S_MAX = 30  # a connection without a request is closed then

# --- the HTTP addresses ---
HTTP_CONNECTIONS_MAX = 2_048  # of one address; then an idle one gives way, or the new client waits
HTTP_REQUESTS_MAX = 512  # under way at one address, each with its buffers; more wait
HTTP_REST_S = 1  # after an answer a connection does not give way for so long: its next request may follow
HTTP_SILENT_S = 5  # nor for so long after it was made, or after the first byte of a request
HTTP_HEADER_BYTES_MAX = 16 * KIB  # the request line and all headers; 64 KiB if they come in one piece
HTTP_HEAD_S = 60  # for the request line and the headers; for the first request, since connecting
HTTP_IDLE_S = 300  # between two requests; longer than clients' pools keep a connection (90 s in Go)
HTTP_HANDSHAKE_S = 10  # of TLS
HTTP_PAUSE_S = 20  # between two pieces of a body; who pauses longer has gone away
HTTP_SEND_BYTES = 64 * KIB  # a client takes this much of an answer
HTTP_SEND_S = 20  # in this time, or has gone away
HTTP_LINGER_S = 1  # a refused client may go on sending for so long, so that it reads why
HTTP_CERTIFICATE_LOOK_S = 5  # between two looks whether somebody has renewed it
HTTP_JSON_BYTES_MAX = 2 * MIB  # of a body in JSON: a largest value in base64, and room to spare
HTTP_JSON_VALUES_MAX = 65_536  # in it; the loop stands still while they are read, some 20 ms
HTTP_JSON_DEPTH_MAX = 64  # arrays and objects in each other; engines recurse through them
HTTP_JSON_S = 60  # for the whole body
HTTP_SMALL_BODY_BYTES = 64 * KIB  # a body for which there is always room
HTTP_BODIES_BYTES_MAX = 32 * MIB  # of all larger ones that are being received or answered
HTTP_DROPPED_BYTES_MAX = 64 * MIB  # of a body that is too large, read so that its sender reads the refusal
HTTP_QUERY_FIELDS_MAX = 64
MAJORITY_PROBE_S = 2  # that sys/health waits for a majority: longer than an election takes

# --- the kernel's side ---
REQUESTS_IN_FLIGHT_MAX = 256  # handlers at work at once; further requests wait in the kernel
ABSENT_NAMES_MAX = 65_536  # told to be absent within a second or two; beyond it any may be
NOTIFY_PENDING_MAX = 65_536  # invalidations not yet told; beyond it every known inode is told instead
LISTING_NAMES_MAX = 262_144  # kept in order for readers of directories, some 80 bytes each
LISTING_STRETCH_NAMES_MAX = 131_072  # kept of one directory by one pass; larger ones take several, each time
LISTING_STEP_NAMES = 1_024  # of such a pass before others get their turn: some 3 ms

# --- quotas and the trash ---
QUOTA_AHEAD_SHARE = 16  # a node's uncommitted growth, which other nodes cannot see: this part of a limit
QUOTA_AHEAD_BYTES = 16 * MIB  # and no more than this
QUOTA_FREEING_MS = 5_000  # after an unlink, a writer waits this long for its space; it takes about 2 s
TRASH_RETENTION_MS_MAX = 36_525 * 86_400_000  # 100 years: the expiry fits 63 bits of nanoseconds
TRASH_LATE_SHARE = 10  # an item may outlive its retention by this part of it, which saves searches
TRASH_LATE_MS = 3_600_000  # and by no more than this
TRASH_PAUSE_S = 15  # between two removals that are restored apart; more than an election holds up rm -r

assert VALUE_BYTES_MAX < TXN_BYTES_MAX < WAL_FRAME_BYTES_MAX < WAL_SEGMENT_BYTES
assert KEY_BYTES_MAX * 2 + 32 < STORE_KEY_BYTES_MAX
assert INLINE_WRITE_BYTES_MAX <= INLINE_EXTENT_BYTES_MAX <= CHUNK_BYTES_MAX < TXN_BYTES_MAX
assert CONTROL_PAGE_BYTES + 2 * VALUE_BYTES_MAX < CONTROL_FRAME_BYTES_MAX  # a page may end in a largest value
assert TXN_BYTES_MAX * 2 < CONTROL_FRAME_BYTES_MAX
assert VALUE_BYTES_MAX * 4 // 3 < HTTP_JSON_BYTES_MAX < HTTP_BODIES_BYTES_MAX
assert max(CONTROL_PAGE_KEYS, TXN_OPS_MAX) <= CONTROL_ITEMS_MAX
assert CHUNK_BYTES_MAX < BLOB_SEGMENT_BYTES < 1 << 32
assert 2 * SESSION_KEEPALIVE_MS < SESSION_TTL_MS
assert 2 * LOCK_HOSTS_MAX + 2 <= TXN_OPS_MAX * 3 // 4  # the rest is for who waits in a circle
assert LOCKS_MAX * 64 < VALUE_BYTES_MAX  # bytes of a lock in its row, at the most
assert CHUNK_BYTES_MAX + 64 * KIB < PEER_REQUEST_BYTES_MAX
assert OBJECT_GRACE_S >= 2 * CHUNK_PIN_S  # a location stands in for a pinned copy
assert CHUNK_ASK_MAX * 64 <= 64 * KIB  # so much of a request is room for digests
assert PEER_REQUEST_BYTES_MAX * CHUNK_PUSH_REQUESTS_MAX <= CHUNK_PUSH_BYTES_MAX
assert SNAPSHOT_BLOCK_BYTES + 2 * VALUE_BYTES_MAX < PEER_REQUEST_BYTES_MAX  # a largest row fits
assert max(SNAPSHOT_BLOCK_BYTES + 2 * VALUE_BYTES_MAX, CHUNK_BYTES_MAX) <= BACKUP_FRAME_BYTES_MAX
assert BACKUP_FRAME_BYTES_MAX + 4 * KIB < CONTROL_FRAME_BYTES_MAX
assert SNAPSHOT_FREE_BYTES_MIN > 2 * RESERVE_BYTES  # before the state finds no room
assert DIGEST_MEAN_PERCENT < DIGEST_PERCENT < DIGEST_HURRY_PERCENT < 100
assert DIGEST_AGAIN_S <= DIGEST_PERIOD_S
assert DIGEST_HURRY_BYTES < DIGEST_GROWTH_BYTES_MAX < SNAPSHOT_GROWTH_BYTES_MAX
assert PROPOSAL_TIMEOUT_MS < 1000 * CHUNK_PIN_S / 4  # what a proposal names is there when it is applied
assert HEARTBEAT_TICKS * 4 < ELECTION_TICKS
assert READ_LEASE_MS + 2 * TICK_MS < ELECTION_TICKS * TICK_MS  # a transfer outlasts a dead holder's lease
assert CLOCK_CLEAN_S <= CLOCK_SAMPLE_S * CLOCK_SAMPLES_MAX  # a clean interval is among what is kept
assert TXN_BYTES_MAX + 16 < WAL_FRAME_BYTES_MAX < RAFT_INFLIGHT_BYTES_MAX
assert WAL_FRAME_BYTES_MAX < PEER_FRAME_BYTES_MAX < PEER_REQUESTS_BYTES_MAX < PEER_QUEUE_BYTES_MAX
assert RAFT_INFLIGHT_BYTES_MAX < PEER_QUEUE_BYTES_MAX  # flow control acts first
assert TXN_OPS_MAX <= GROUP_OPS_MAX < 1 << 16  # a record's ordinal
assert GROUP_INTERVAL_MS < AHEAD_AGE_MS_MAX < AHEAD_NO_SPACE_MS < PROPOSAL_TIMEOUT_MS
assert RAFT_APPEND_ENTRIES_MAX < PEER_ITEMS_MAX
assert 3 * PEER_PING_MS < PEER_IDLE_MS
assert LISTING_STEP_NAMES <= LISTING_STRETCH_NAMES_MAX <= LISTING_NAMES_MAX // 2  # two side by side
