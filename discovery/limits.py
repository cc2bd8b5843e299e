"""Every limit of the daemon, named, with its unit in the name (listed for people in ``docs/reference/limits.md``).

A queue, cache, name, body, connection count or answer without a line here is a defect.
"""

from __future__ import annotations

from typing import Final

# Names and values
LABEL_CHARS_MAX: Final = 63
PORT_NAME_CHARS_MAX: Final = 15  # RFC 6335 section 5.1
INSTANCE_ID_CHARS_MAX: Final = 128
ZONE_CHARS_MAX: Final = 57  # leaves room for the longest name below it (RFC 1035: 255 octets)
KEY_BYTES_MAX: Final = 512
VALUE_BYTES_MAX: Final = 512 * 1024
ADDRESSES_PER_INSTANCE_MAX: Final = 16
NETWORKS_MAX: Final = 32  # of clients, that a node is told of
NETWORK_RANGES_MAX: Final = 64  # of each
OPTIONS_BYTES_MAX: Final = 56 * 1024  # all that a node is told, as JSON
PORTS_PER_INSTANCE_MAX: Final = 64
TAGS_PER_INSTANCE_MAX: Final = 64
TAG_CHARS_MAX: Final = 255
META_PAIRS_MAX: Final = 64
META_KEY_CHARS_MAX: Final = 128
META_VALUE_CHARS_MAX: Final = 1024
VIRTUAL_IPS_MAX: Final = 16
CHECKS_PER_INSTANCE_MAX: Final = 8
CHECK_PATH_CHARS_MAX: Final = 1024
CHECK_SERVICE_CHARS_MAX: Final = 255
CHECK_INTERVAL_MS_MIN: Final = 1_000
CHECK_INTERVAL_MS_MAX: Final = 3600 * 1000
CHECK_INTERVAL_MS_DEFAULT: Final = 10_000
CHECK_TIMEOUT_MS_MIN: Final = 10
CHECK_TIMEOUT_MS_MAX: Final = 60_000
CHECK_TIMEOUT_MS_DEFAULT: Final = 2_000
CHECK_THRESHOLD_MAX: Final = 100  # successes, or failures, in a row
CHECK_FAILURES_DEFAULT: Final = 3
LEASE_TTL_MS_MIN: Final = 1_000
LEASE_TTL_MS_MAX: Final = 24 * 3600 * 1000
SESSION_LEASE_MS_MAX: Final = 2 * LEASE_TTL_MS_MAX
LEASE_TTL_MS_DEFAULT: Final = 15_000
LEASE_CHECKPOINT_TTL_MS_MIN: Final = 60_000
BRAKE_TIMEOUT_MS_MIN: Final = 1_000
BRAKE_TIMEOUT_MS_MAX: Final = 3600 * 1000
BRAKE_TIMEOUT_MS_DEFAULT: Final = 300_000
LEASE_ATTACHMENTS_MAX: Final = 10_000
DNS_TTL_S_MAX: Final = 2**31 - 1  # RFC 2181 section 8; answers are capped at dns.ttl anyway
IDEMPOTENCY_KEY_CHARS_MAX: Final = 255

ACTOR_CHARS_MAX: Final = 255  # longer ones are cut, as are details
EVENT_DETAIL_CHARS_MAX: Final = 1024
HISTORY_CHARS_MAX: Final = 64

# The state as a whole
INSTANCES_MAX: Final = 1_000_000
DRAINS_RETAINED_MAX: Final = 10_000  # of instances that lost their lease
DRAIN_RETENTION_MS: Final = 7 * 24 * 3_600_000
SERVICES_MAX: Final = 250_000
LEASES_MAX: Final = 2_000_000
KEYS_MAX: Final = 1_000_000
KEYS_BYTES_MAX: Final = 256 * 1024 * 1024
CATALOG_BYTES_MAX: Final = 256 * 1024 * 1024  # instances and service settings
CONSUL_RECORDS_MAX: Final = 1_000_000  # keys under consul/, except consul/kv/
CONSUL_RECORDS_BYTES_MAX: Final = 256 * 1024 * 1024
CONSUL_RESERVE_PERCENT: Final = 25  # extra Consul records and leases for health changes and lock delays
SHARED_VALUES_MAX: Final = 16_384  # equal lists of ports, tags, meta kept once; of each of two generations
SHARED_ADDRESSES_MAX: Final = 4_096
SHARED_VALUE_CHARS_MAX: Final = 2_048  # of what is worth to be kept once

# Commands and the log
COMMAND_BYTES_MAX: Final = 900 * 1024
ENTRY_BYTES_MAX: Final = 960 * 1024  # a packed entry, below PySyncObj's batch size of 1 MiB
TXN_OPS_MAX: Final = 128
EVICTIONS_PER_COMMAND_MAX: Final = 20_000
EVICTIONS_OPEN_MAX: Final = 10_000  # leases whose eviction is proposed and not applied, before more are proposed
DELETIONS_PER_COMMAND_MAX: Final = 10_000  # keys that one delete by prefix, or one transaction, removes
CHANGE_LOG_CHANGES_MAX: Final = 16_384
CHANGE_LOG_BYTES_MAX: Final = 16 * 1024 * 1024
EVENTS_MAX: Final = 10_000
IDEMPOTENCY_KEYS_MAX: Final = 65_536
IDEMPOTENCY_AGE_MS: Final = 750_000  # of log time, so never less than ten minutes (decision 10)
IDEMPOTENCY_BYTES_MAX: Final = 64 * 1024 * 1024
IDEMPOTENCY_RESERVE_PERCENT: Final = 25  # extra capacity for revocations, deregistrations and failure reports
IDEMPOTENCY_DIGEST_BYTES_MAX: Final = 64
TXN_RESULT_BYTES_MAX: Final = 900 * 1024
TXN_ROW_BYTES: Final = 256  # that each key counts beside its own: thousands of empty ones are work, too
BACKUP_INTERVAL_S_MAX: Final = 604_800
BACKUP_KEEP_MAX: Final = 10_000
RESTORE_PART_BYTES: Final = 256 * 1024  # of a backup in one command; a single large row may make it more
RESTORE_BYTES_MAX: Final = 16 * 1024 * 1024 * 1024  # far above the quotas, because older data may exceed them
RESTORE_AGE_MS: Final = 600_000  # after this without progress what a restore staged is dropped
LOG_RETAINED_BYTES: Final = 32 * 1024 * 1024
SNAPSHOT_LOG_BYTES_MIN: Final = 8 * 1024 * 1024  # of log between snapshots, or as many as one has
WAL_SEGMENT_BYTES: Final = 8 * 1024 * 1024
UNWRITTEN_LOG_BYTES_MAX: Final = 16 * 1024 * 1024  # that a node without room on its disk keeps in memory
DISK_STALL_S: Final = 2.0  # a write to the log that takes longer is told as a disk that does not answer
PROPOSALS_WAITING_MAX: Final = 10_000
PROPOSALS_WAITING_BYTES_MAX: Final = 64 * 1024 * 1024

# Peers
PEERS_MAX: Final = 9
PEER_FRAME_BYTES_MAX: Final = 4 * 1024 * 1024
PEER_SEND_BUFFER_BYTES_MAX: Final = 64 * 1024 * 1024
PEER_UNREAD_BYTES_MAX: Final = 16 * 1024 * 1024  # received and not worked off; then reading pauses
PEER_REQUESTS_MAX: Final = 1024  # unanswered questions of one peer
PEER_HANDSHAKES_MAX: Final = 32
PEER_HANDSHAKE_BYTES_MAX: Final = 4096
PEER_TLS_HANDSHAKE_BYTES_MAX: Final = 64 * 1024
PEER_HANDSHAKE_S_MAX: Final = 1.0
MEMBERSHIP_TIMEOUT_S: Final = 10.0  # a change of members; then 503 or 504
HANDOVER_TIMEOUT_S: Final = 3.0
CARRYOVER_WAIT_S_MAX: Final = 5.0  # a leadership transfer waits this long for the remaining TTLs to be sent
SNAPSHOT_CHUNK_BYTES: Final = 512 * 1024

# HTTP
HTTP_BODY_BYTES_MAX: Final = COMMAND_BYTES_MAX
HTTP_HEADER_BYTES_MAX: Final = 16 * 1024
HTTP_CONNECTIONS_MAX: Final = 8_192
HTTP_CONNECTIONS_PER_CLIENT_MAX: Final = 1_024
HTTP_HEADER_S_MAX: Final = 10.0
HTTP_BODY_S_MAX: Final = 30.0
HTTP_BATCH_BYTES_MAX: Final = 4 * 1024 * 1024  # a body of heartbeats or a transaction (base64 grows it by a third)
HTTP_BODIES_BYTES_MAX: Final = 64 * 1024 * 1024  # of all unfinished bodies together
USUAL_BODY_BYTES_MAX: Final = 512  # longer registrations are read the strict way only
USUAL_PORTS_MAX: Final = 1024  # lists of ports, of such registrations, that need no second judgement
HTTP_HEADERS_MAX: Final = 64
HTTP_RATE_MAX: Final = 1_000_000
HTTP_HANDSHAKE_S_MAX: Final = 5.0  # of TLS
HTTP_IDLE_S_MAX: Final = 300.0  # a kept connection without a request
HTTP_SEND_S_MAX: Final = 60.0  # for a client to take an answer that does not fit the kernel's buffers
HTTP_SENDING_BYTES_MAX: Final = 64 * 1024 * 1024  # of all answers that wait for their clients together
HTTP_LINGER_S_MAX: Final = 5.0  # reading on after a body was refused, so that the client sees the answer
HTTP_LINGERING_MAX: Final = 128  # rejected connections that stay open for that long
HTTP_RESTORE_S_MAX: Final = 3600.0  # for a whole backup to arrive and be restored
HTTP_BACKUPS_MAX: Final = 2  # backups that a node writes at once; each holds a copy of the state
QUERY_PARAMETERS_MAX: Final = 32
JSON_DEPTH_MAX: Final = 16
JSON_VALUES_MAX: Final = 50_000  # of a body, roughly: 10,000 heartbeats of three names and a lease
JSON_CONTAINERS_MAX: Final = 100_000  # arrays and objects of a body; more than any that is accepted could hold
PROBLEM_ERRORS_MAX: Final = 32  # faults that one answer names
LIST_LIMIT_DEFAULT: Final = 1_000
LIST_LIMIT_MAX: Final = 10_000
LIST_BYTES_MAX: Final = 8 * 1024 * 1024  # of a page, roughly: it ends early, with "next"
HEARTBEATS_PER_REQUEST_MAX: Final = 10_000
LEASES_ASKED_MAX: Final = 1_000  # instances whose leases one request asks for
HEARTBEATS_WAITING_MAX: Final = 200_000  # forwarded to the leader and not answered yet, on one node
HEARTBEAT_TIMEOUT_S: Final = 2.0
REMAINING_TIMEOUT_S: Final = 1.0
CONSUL_NAME_CHARS_MAX: Final = 128
CONSUL_LIST_MAX: Final = 32  # tags, or checks, of a service of Consul's API
CONSUL_QUERIES_MAX: Final = 1_000  # prepared queries
CONSUL_FILTER_CHARS_MAX: Final = 4_096
CONSUL_FILTER_DEPTH_MAX: Final = 32
CONSUL_VALUE_BYTES_MAX: Final = VALUE_BYTES_MAX - 512  # of a key of Consul's API: its flags and lock are kept beside it
CONSUL_KEYS_MAX: Final = 100_000  # that one answer of Consul's API holds, or looks through
CONSUL_ANSWER_BYTES_MAX: Final = 16 * 1024 * 1024  # of values in one answer
CONSUL_EVENT_BYTES_MAX: Final = 8 * 1024
ENVOY_RESOURCES_MAX: Final = 10_000  # services that one request of Envoy asks for
ENVOY_ANSWER_BYTES_MAX: Final = 16 * 1024 * 1024  # of several services; one alone may be larger
XDS_CONNECTIONS_MAX: Final = 2_048
XDS_CONNECTIONS_PER_CLIENT_MAX: Final = 128
XDS_STREAMS_MAX: Final = 8_192
XDS_STREAMS_PER_CLIENT_MAX: Final = 2_048  # an Envoy without an aggregated stream has one for each cluster
XDS_FOLLOWED_MAX: Final = 500_000  # resources of all streams together
XDS_SOURCES_MAX: Final = 16  # names by which Envoys call this node, each with clusters of its own
XDS_REQUEST_BYTES_MAX: Final = 1024 * 1024
XDS_UNREAD_BYTES_MAX: Final = 64 * 1024 * 1024  # of all requests that are not whole or wait for their turn
XDS_RESPONSE_BYTES: Final = 1024 * 1024  # of endpoints: more come with the next response; one service may be larger
XDS_ANSWER_S_MAX: Final = 60.0  # for a client to take and judge a response; then its stream is cut off
XDS_SILENT_S_MAX: Final = 20.0  # without a byte; then the client is asked whether it lives, and has as long again
XDS_STALE_S_MAX: Final = 10.0  # without a leader; then clients are sent on, and only who knows nothing yet is served
XDS_IDLE_S_MAX: Final = 60.0  # a connection without a stream
TROUBLE_CHARS_MAX: Final = 1_000  # that a node tells the others of what hinders it
TROUBLE_S_MAX: Final = 5.0  # for which that counts without being told again
BARRIER_TIMEOUT_S: Final = 5.0
AHEAD_S_MAX: Final = 10.0  # for a revision that this node has not reached; then 503
WATCH_BACKLOG_BYTES_MAX: Final = 1024 * 1024  # kept for those who are slower than others that watch the same
WATCH_BACKLOGS_BYTES_MAX: Final = 32 * 1024 * 1024  # of all together
WATCH_STATES_MAX: Final = 16  # of large initial states that are sent at once
WATCH_STALL_S_MAX: Final = 30.0  # without reading; then a watch is cut off
WATCH_STATE_STALL_S_MAX: Final = 5.0  # the same while it has one of these places and others wait for one
WATCH_PROGRESS_S: Final = 15.0  # of quiet, then the revision is told
READ_TURN_S_MAX: Final = 0.003  # for all reads together, in one turn of the event loop
READ_ARRIVALS_MAX: Final = 32  # read requests parsed in one turn
READ_QUEUE_S_MAX: Final = 5.0  # a read that cannot start within this time is rejected
READ_BODIES_BYTES_MAX: Final = 128 * 1024 * 1024  # of large responses being sent; equal bodies count once
READ_STALL_S_MAX: Final = 2.0  # without progress; then a client may be disconnected to free that space
LISTS_BYTES_MAX: Final = 4 * 1024 * 1024  # lists of services kept as text
SHARED_ANSWERS_BYTES_MAX: Final = 16 * 1024 * 1024  # kept for half a second for others that waited for the same
GZIP_BYTES_MIN: Final = 16 * 1024  # of an answer that is compressed for a client that takes it
GZIP_WAITING_MAX: Final = 8  # answers that are being compressed; the next is sent as it is
FOLLOWERS_MAX: Final = 6_144  # requests of a node that wait for changes, connections are left for others
FOLLOWERS_PER_CLIENT_MAX: Final = 768
WAIT_S_DEFAULT: Final = 60.0
WAIT_S_MAX: Final = 600.0
WRITE_TIMEOUT_S: Final = 10.0
VISIBLE_TIMEOUT_S: Final = 1.0
TOKENS_MAX: Final = 10_000
TOKEN_RULES_MAX: Final = 32
TOKEN_TTL_MS_MAX: Final = 100 * 365 * 24 * 3_600_000
TOKEN_RULE_CHARS_MAX: Final = 640  # a key, and what stands before it
TOKEN_CATCH_UP_S_MAX: Final = 2.0  # for a token that another node may just have made

# Feed and DNS
FEED_FRAME_BYTES_MAX: Final = 16 * 1024 * 1024
FEED_BACKLOG_BYTES_MAX: Final = 64 * 1024 * 1024
FEED_WORKER_FRAME_BYTES_MAX: Final = 1024 * 1024  # what a worker may send in one frame
FEED_CONNECTIONS_MAX: Final = 128
FEED_STATES_MAX: Final = 4  # whole states that a node sends to edges at once; who comes within 5 s shares one
EDGE_HISTORIES_MAX: Final = 64
EDGE_NODES_MAX: Final = 32  # that an edge may follow
FEED_HELLO_S_MAX: Final = 5.0
FEED_SYNC_S_MAX: Final = 30.0  # without taking more of a whole view; single groups have VISIBLE_TIMEOUT_S
WORKER_CONNECT_S_MAX: Final = 15.0  # a worker on the port that does not come to the feed is replaced
CHILD_SILENT_S_MAX: Final = 30.0  # a node process or worker whose loop does not go round is killed
DNS_WORKERS_MAX: Final = 64
DNS_UDP_BYTES_MAX: Final = 4096
DNS_TCP_CONNECTIONS_MAX: Final = 512
DNS_TCP_CONNECTIONS_PER_CLIENT_MAX: Final = 64
DNS_TCP_IDLE_S_MAX: Final = 10.0
DNS_TCP_QUERY_S_MAX: Final = 5.0
DNS_TCP_OUTSTANDING_BYTES_MAX: Final = 256 * 1024
DNS_TLS_HANDSHAKE_S_MAX: Final = 5.0
DNS_HTTPS_STREAMS_MAX: Final = (
    100  # questions of a connection under way; what clients count on (RFC 9113 section 6.5.2)
)
DNS_CACHE_BYTES_MAX: Final = 16 * 1024 * 1024  # of a worker
DNS_ANSWERS_DEFAULT: Final = 100
DNS_ANSWERS_MAX: Final = 4_096  # A records of 16 bytes that fill a TCP message
DNS_ASKERS_MAX: Final = 16_384  # clients whose network a worker remembers
DNS_RATE_COUNTS_MAX: Final = 65_536  # client networks that a worker counts apart in a second
DNS_RATE_MAX: Final = 1_000_000
TSIG_KEYS_MAX: Final = 64
TSIG_FILE_BYTES_MAX: Final = 4_096
DNS_SECONDARIES_MAX: Final = 32  # that a node tells of changes
DNS_UPDATES_MAX: Final = 256  # that a worker, or a node, has under way
DNS_UPDATES_ANSWERED_MAX: Final = 4_096  # whose answer a node remembers, for those that are sent again
DNS_UPDATE_RECORDS_MAX: Final = 256  # of a message, conditions included: an instance has some 80
DNS_TRANSFERS_MAX: Final = 8  # of the zone that a worker sends at once
DNS_JOURNAL_CHANGES_MAX: Final = 8_192  # that a worker remembers for IXFR; older: the whole zone
CNAME_CHAIN_MAX: Final = 8
DNS_PTR_NAMES_MAX: Final = 8
STALE_AFTER_S: Final = 2.0
DNS_TCP_OWED_MAX: Final = 64  # answers of other servers that a connection waits for
DNS_FORWARD_UPSTREAMS_MAX: Final = 16
DNS_FORWARDS_MAX: Final = 512  # questions of one worker that wait for other servers
DNS_FORWARD_PATHS_MAX: Final = 3  # on which the same question, come through others of ours, is under way apart
DNS_FORWARD_TRIES_MAX: Final = 6  # of one question
DNS_FORWARD_SOCKETS_MAX: Final = 1_024  # to other servers, of one worker
DNS_FORWARD_S_MAX: Final = 4.0  # for an answer of other servers; resolvers give up after 5
DNS_FORWARD_CACHE_ENTRIES_MAX: Final = 16_384
DNS_FORWARD_CACHE_BYTES_MAX: Final = 16 * 1024 * 1024
DNS_FORWARD_TTL_S_MAX: Final = 3600
DNS_FORWARD_DENIAL_TTL_S_MAX: Final = 60
DNS_FORWARD_STALE_S_MAX: Final = 86_400  # RFC 8767 section 5
DNS_FORWARD_FAILURE_S: Final = 1.0  # RFC 9520 section 3.2

# Checks that a node runs
CHECKS_OPEN_MAX: Final = 256  # at once; others wait for their turn
CHECK_ANSWER_BYTES_MAX: Final = 16 * 1024  # read of an answer, and thrown away
CHECK_FRAMES_MAX: Final = 64  # of HTTP/2 in the answer to a check of gRPC; servers need some ten
CHECK_NETWORKS_MAX: Final = 256  # of [checks] allow
VERDICTS_PER_COMMAND_MAX: Final = 1_000

# Kubernetes
KUBERNETES_PAGE_BYTES_MAX: Final = 64 * 1024 * 1024  # of 500 objects of 1.5 MiB at most (etcd's), mostly a few KiB
KUBERNETES_LINE_BYTES_MAX: Final = 4 * 1024 * 1024

# Agent for containers
AGENT_EVENTS_MAX: Final = 500

# Containers that hooks and the network plugin tell of
CONTAINERS_ATTENDED_MAX: Final = 4_096  # of one host
CONTAINERS_CREWS_MAX: Final = 32  # lists of servers whose containers do not wait for those of others
CONTAINER_STATE_BYTES_MAX: Final = 1024 * 1024  # what a runtime sends a hook or plugin
CONTAINER_HOOK_S_MAX: Final = 1.0  # a hook ends by then, whatever happens
CNI_WAIT_S_MAX: Final = 10.0  # the longest "wait" that a network may set
