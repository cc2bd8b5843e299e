"""The limits that users can reach or that several packages share, with units in their names.

``docs/reference/limits.md`` describes those that a user can act on, and every other one has a comment here. A bound
that concerns a single module may be a constant of that module. The names are exported and stay as they are.
docs/how-it-works.md defines the term edge, and docs/reference/glossary.md the terms brake, feed and history.
"""

from typing import Final

# Names and values
LABEL_CHARS_MAX: Final = 63
NAME_PATTERN: Final = "[a-z0-9](?:[a-z0-9_-]{0,61}[a-z0-9_])?"  # of a service or a namespace
PORT_NAME_CHARS_MAX: Final = 15  # RFC 6335 section 5.1; the limit below feature level 9
PORT_LABEL_CHARS_MAX: Final = 62  # the SRV label adds an underscore
SRV_NAMES_CHARS_MAX: Final = 172  # port name, service name and namespace together; DNS-SD names then fit any zone
INSTANCE_ID_CHARS_MAX: Final = 128
ZONE_CHARS_MAX: Final = 57  # leaves space for the longest name in the zone (RFC 1035: 255 octets)
KEY_BYTES_MAX: Final = 512
VALUE_BYTES_MAX: Final = 512 * 1024
CONSUL_STORED_KEY_BYTES_MAX: Final = 4_096 + 512  # keys under consul/, including the prefix (from feature level 8)
CONSUL_STORED_VALUE_BYTES_MAX: Final = VALUE_BYTES_MAX + 4_096  # their values, including flags and lock
INSTANCE_NODE_CHARS_MAX: Final = 1_024  # the name of the Consul node that an instance is on
ADDRESSES_PER_INSTANCE_MAX: Final = 16
NETWORKS_MAX: Final = 32  # client networks in a node's configuration
SUBNETS_MAX: Final = 200  # subnets of local containers
HOST_ADDRESSES_MAX: Final = 16  # by which other daemons recognize the callers of a host
HOST_BRIDGES_MAX: Final = 64  # subnets of a host's container bridges, after merging adjacent ones
HOST_ROUTES_MAX: Final = 128  # routes of a host that can take precedence over its overlay
HOST_PROJECT_NAMES_MAX: Final = 64  # names that a host reports as those of both its projects and services
HOST_SILENT_PEERS_MAX: Final = 64  # hosts that one host reports as unreachable through its tunnel
HOST_CONTAINER_SERVICES_MAX: Final = 512  # services of a host's containers whose names other hosts learn
CONTAINER_ALIASES_MAX: Final = 32  # further names of one Compose service that other hosts learn
CONTAINER_NETWORKS_MAX: Final = 32  # networks of one container that give it access to its project
HOST_TALLIES_MAX: Final = 1_000  # combinations of a caller, a service and a port whose calls a host counts
CALLER_PORTS_MAX: Final = 16  # ports of one service at which the calls of one caller are counted apart
TRAEFIK_LABELS_MAX: Final = 512  # of one container
TRAEFIK_LABELS_BYTES_MAX: Final = 32 * 1024  # those labels, as JSON
HOST_AGENTS_MAX: Final = 32  # on one machine; with more, no address is withheld from its callers
NETWORK_RANGES_MAX: Final = 64  # address ranges per network
OPTIONS_BYTES_MAX: Final = 56 * 1024  # a node's complete configuration, as JSON
PORTS_PER_INSTANCE_MAX: Final = 64
TAGS_PER_INSTANCE_MAX: Final = 64  # below feature level 8; then CONSUL_TAGS_MAX applies
TAG_CHARS_MAX: Final = 255
SPLIT_TOTAL: Final = 10_000  # the shares of a traffic split are hundredths of a percent
SPLIT_TAGS_MAX: Final = 16
FAILOVER_SITES_MAX: Final = 64  # entries in the failover list of a service
MIRROR_CHECKS_MAX: Final = 128  # check results that a mirrored instance carries
CALLERS_MAX: Final = 256  # entries in allow_from; each is a filter chain in the service's sidecars
ALIASES_PER_SERVICE_MAX: Final = 64
ALIAS_LABELS_MAX: Final = 16  # the index of aliases has an entry for each label
META_PAIRS_MAX: Final = 64
META_KEY_CHARS_MAX: Final = 128
META_VALUE_CHARS_MAX: Final = 1024
VIRTUAL_IPS_MAX: Final = 16
CHECKS_PER_INSTANCE_MAX: Final = 8
CHECK_PATH_CHARS_MAX: Final = 1024
CHECK_SERVICE_CHARS_MAX: Final = 255  # the service name of a gRPC check
CHECK_HEADERS_MAX: Final = 32
CHECK_HEADERS_CHARS_MAX: Final = 8 * 1024  # names and values of one check together
CHECK_BODY_BYTES_MAX: Final = 16 * 1024
CHECK_WARNING_STATUSES_MAX: Final = 16
CHECK_INTERVAL_MS_MIN: Final = 1_000
CHECK_INTERVAL_MS_MAX: Final = 3600 * 1000
CHECK_INTERVAL_MS_DEFAULT: Final = 10_000  # between the probes of a check
CHECK_TIMEOUT_MS_MIN: Final = 10
CHECK_TIMEOUT_MS_MAX: Final = 60_000
CHECK_TIMEOUT_MS_DEFAULT: Final = 2_000  # for one probe
CHECK_THRESHOLD_MAX: Final = 100  # consecutive successes or failures
CHECK_FAILURES_DEFAULT: Final = 3  # consecutive failures before a check fails
LEASE_TTL_MS_MIN: Final = 1_000
LEASE_TTL_MS_MAX: Final = 24 * 3600 * 1000
SESSION_LEASE_MS_MAX: Final = 2 * LEASE_TTL_MS_MAX  # a Consul session lasts twice its TTL
LEASE_TTL_MS_DEFAULT: Final = 15_000  # if neither the registration nor its service sets a TTL
LEASE_CHECKPOINT_TTL_MS_MIN: Final = 60_000  # from this TTL on, the remaining time is checkpointed in the log
BRAKE_TIMEOUT_MS_MIN: Final = 1_000  # how long the eviction brake (min_healthy) may delay expiry
BRAKE_TIMEOUT_MS_MAX: Final = 3600 * 1000  # the longest brake_timeout
BRAKE_TIMEOUT_MS_DEFAULT: Final = 300_000  # for a service that sets only min_healthy
LEASE_ATTACHMENTS_MAX: Final = 10_000  # instances and keys per lease
AGENT_INSTANCES_MAX: Final = 10_000  # instances that fail with one agent
AGENTS_MAX: Final = 10_000  # registered nodes and edges, alive or failed
HOST_PROBES_MAX: Final = 2_048  # probes of other hosts for which one node waits
OVERLAY_CONTAINERS_MAX: Final = 253  # cluster addresses of one host, including those in quarantine
OVERLAY_OPENINGS_MAX: Final = 1_000  # of private projects; every host with the overlay reads all of them
OVERLAY_QUARANTINE_S: Final = 600  # before a cluster address or a host's block gets a new owner
SERVICE_SLOTS_MAX: Final = 500  # among which the kernel picks for one port of a service address
SERVICE_ADDRESS_UNUSED_DAYS_MAX: Final = 30  # then a service without instances loses its address
CONDITIONS_MAX: Final = 12  # of one host
CONDITION_CHARS_MAX: Final = 500  # of the description of a condition, and of its remedy
DNS_TTL_S_MAX: Final = 2**31 - 1  # RFC 2181 section 8; answers are capped at dns.ttl anyway
IDEMPOTENCY_KEY_CHARS_MAX: Final = 255

ACTOR_CHARS_MAX: Final = 255  # longer actors and details are truncated
EVENT_DETAIL_CHARS_MAX: Final = 1024  # the detail text of an event
HISTORY_CHARS_MAX: Final = 64  # a history ID, which names one sequence of revisions

# Total state
INSTANCES_MAX: Final = 1_000_000  # in the cluster, including mirrored ones
MAINTENANCE_MAX: Final = 10_000  # instances in maintenance, and as many hosts
DRAINS_RETAINED_MAX: Final = 10_000  # drains of instances that lost their lease
DEPARTURES_MAX: Final = 10_000  # deregistrations remembered for live agents, and as many for failed ones
INSTANCES_WITH_RIVALS_MAX: Final = 10_000  # IDs whose replaced processes are remembered
RIVALS_PER_INSTANCE_MAX: Final = 8  # the replaced processes that are remembered for one ID
RIVAL_SILENCE_MS: Final = 600_000  # after this, a request from a replaced process's host counts as an operator's
SOURCE_CHARS_MAX: Final = 400  # the description of where a registration came from
LOSSES_MAX: Final = 10_000  # services whose lost instances are remembered
LOSS_MS: Final = 15 * 60_000  # how long a lost instance counts while its service has a ready one
LOSS_DOWN_MS: Final = 24 * 3_600_000  # and while it has none
LOSS_INSTANCES_MAX: Final = 2_000  # lost instances that are remembered by ID; the same for new ones
CRASH_LOOP_MIN: Final = 3  # crashes in a row that make a crash loop
CRASH_GAP_MS: Final = 15 * 60_000  # the time without a crash that ends the row
SUSPECT_FAILED_MS: Final = 10_000  # a suspect counts as failed after this time, which a reload does not take
SURVEY_SERVICES_MAX: Final = 2_000  # named in the metrics and in the list of outages; the same for failed agents
HOST_ENTRIES_MAX: Final = 2_000  # services and node checks in an agent's record, and as many removed ones
DRAIN_RETENTION_MS: Final = 7 * 24 * 3_600_000  # how long a drain outlasts its lease
SERVICES_MAX: Final = 250_000  # with instances or settings
ALIASES_MAX: Final = 100_000  # of all services together
LEASES_MAX: Final = 2_000_000  # including those of instances, Consul checks and sessions
KEYS_MAX: Final = 1_000_000  # including Consul's KV store, but not its other records
KEYS_BYTES_MAX: Final = 256 * 1024 * 1024  # those keys with their values
CATALOG_BYTES_MAX: Final = 256 * 1024 * 1024  # instances and service settings
CONSUL_RECORDS_MAX: Final = 1_000_000  # keys under consul/, except consul/kv/
CONSUL_RECORDS_BYTES_MAX: Final = 256 * 1024 * 1024  # those keys with their values
CONSUL_RESERVE_PERCENT: Final = 25  # extra Consul records and leases for health changes and lock delays
SHARED_VALUES_MAX: Final = 16_384  # interned lists of ports, tags or metadata, in each of two generations
SHARED_VALUES_MIN: Final = 1_024  # from this size on, a generation has at most one value per instance
SHARED_ADDRESSES_MAX: Final = 4_096  # interned address lists, in each of two generations
SHARED_VALUE_CHARS_MAX: Final = 2_048  # larger values are not interned

# Commands and the log
COMMAND_BYTES_MAX: Final = 900 * 1024
ENTRY_BYTES_MAX: Final = 960 * 1024  # a packed entry, below PySyncObj's batch size of 1 MiB
TXN_OPS_MAX: Final = 128
EVICTIONS_PER_COMMAND_MAX: Final = 20_000  # leases in a command that evicts, checkpoints or renews them
EVICTIONS_OPEN_MAX: Final = 2_000  # instances and keys in one eviction; while that many are in flight, others wait
DELETIONS_PER_COMMAND_MAX: Final = 10_000  # keys that one delete by prefix, or one transaction, removes
DELETED_KEYS_CHARS_MAX: Final = 5 * 1024 * 1024  # their names together, so that the revision fits in a feed frame
CHANGE_LOG_CHANGES_MAX: Final = 16_384
CHANGE_LOG_BYTES_MAX: Final = 16 * 1024 * 1024
EVENTS_MAX: Final = 10_000  # stored instance events; older ones are compacted
MARK_EVENTS_MAX: Final = 2_000  # stored starts and ends of marks, in addition
MARK_EVENTS_PER_INSTANCE_MAX: Final = 20
AUDIT_KEY_RECORDS_MAX: Final = 10_000  # changes of keys in the audit trail
AUDIT_RECORDS_MAX: Final = 5_000  # changes of each other kind
AUDIT_RECORD_BYTES: Final = 256  # a record with more text counts as several
AUDIT_TEXT_CHARS_MAX: Final = 32_768  # per field of a record; enough for all rules of a token
IDEMPOTENCY_KEYS_MAX: Final = 65_536  # stored results; further writes with a key get 503
IDEMPOTENCY_AGE_MS: Final = 750_000  # in log time, so at least ten minutes of real time
IDEMPOTENCY_BYTES_MAX: Final = 64 * 1024 * 1024  # writes that can have large results may use half
IDEMPOTENCY_RESERVE_PERCENT: Final = 25  # extra capacity for revocations, deregistrations and failure reports
IDEMPOTENCY_OVERFLOW_PERCENT: Final = 50  # extra capacity for clients without a token that did not fill the table
IDEMPOTENCY_DIGEST_BYTES_MAX: Final = 64  # the request digest that is stored with a result
TXN_RESULT_BYTES_MAX: Final = 900 * 1024
TXN_ROW_BYTES: Final = 256  # overhead counted per key, because even empty keys cost time
BACKUP_INTERVAL_S_MAX: Final = 604_800  # the largest backup.interval
BACKUP_KEEP_MAX: Final = 10_000  # the largest backup.keep
BACKUP_MIB_MAX: Final = 16 * 1024 * 1024  # the largest backup.max_mib
BACKUP_RESERVE_BYTES: Final = 128 * 1024 * 1024  # disk space that a backup leaves free, plus three times its own size
BACKUP_UNDO_S: Final = 7 * 86_400  # for this long, the state that a restore has replaced is never deleted
RESTORE_PART_BYTES: Final = 256 * 1024  # backup data per command; a single large row may exceed it
RESTORE_BYTES_MAX: Final = 16 * 1024 * 1024 * 1024  # far above the quotas, because older data may exceed them
RESTORE_AGE_MS: Final = 600_000  # staged data is discarded after this long without progress
LOG_RETAINED_BYTES: Final = 32 * 1024 * 1024  # Raft log kept on disk for followers that lag
SNAPSHOT_LOG_BYTES_MIN: Final = 8 * 1024 * 1024  # log growth between snapshots; at least the size of the last snapshot
LOG_FILE_BYTES: Final = 16 * 1024 * 1024  # discovery.log is rotated at this size
WAL_SEGMENT_BYTES: Final = 8 * 1024 * 1024  # a new segment file starts at this size
UNWRITTEN_LOG_BYTES_MAX: Final = 16 * 1024 * 1024  # log buffered in memory while the disk is full
DISK_STALL_S: Final = 2.0  # a slower log write is reported as a stalled disk
PROPOSALS_WAITING_MAX: Final = 10_000  # writes that await their outcome on one node; then 503
PROPOSALS_WAITING_BYTES_MAX: Final = 64 * 1024 * 1024  # the size of those writes

# Peers
PEERS_MAX: Final = 9
PEER_FRAME_BYTES_MAX: Final = 4 * 1024 * 1024  # one message; a larger one closes the connection
PEER_SEND_BUFFER_BYTES_MAX: Final = 64 * 1024 * 1024  # unsent data per peer; then it is disconnected
PEER_UNREAD_BYTES_MAX: Final = 16 * 1024 * 1024  # received but unprocessed; reading pauses above this
PEER_REQUESTS_MAX: Final = 1024  # pending requests from one peer
PEER_HANDSHAKES_MAX: Final = 32  # unfinished ones; then one from the address with the most is closed
PEER_HANDSHAKE_BYTES_MAX: Final = 4096  # a larger handshake closes the connection
PEER_TLS_HANDSHAKE_BYTES_MAX: Final = 64 * 1024  # received before TLS is established
PEER_HANDSHAKE_S_MAX: Final = 1.0  # including TLS; then the connection is closed
MEMBERSHIP_TIMEOUT_S: Final = 10.0  # a membership change; then 503 or 504
HANDOVER_TIMEOUT_S: Final = 3.0  # a leadership transfer
CARRYOVER_WAIT_S_MAX: Final = 5.0  # a leadership transfer waits this long for the remaining TTLs to be sent
SNAPSHOT_CHUNK_BYTES: Final = 512 * 1024  # per message, when a snapshot is sent to a follower

# HTTP
HTTP_BODY_BYTES_MAX: Final = COMMAND_BYTES_MAX
HTTP_HEADER_BYTES_MAX: Final = 16 * 1024
HTTP_CONNECTIONS_MAX: Final = 8_192
HTTP_CONNECTIONS_PER_CLIENT_MAX: Final = 1_024
OWN_HOST_FACTOR: Final = 5  # multiplies the connections and watches per client for the agent's own host
OPEN_FILES_MIN: Final = 4_096  # a lower limit of open files is a host condition
HTTP_HEADER_S_MAX: Final = 10.0
HTTP_BODY_S_MAX: Final = 30.0
HTTP_BATCH_BYTES_MAX: Final = 4 * 1024 * 1024  # heartbeats, registrations or a transaction (in base64)
HTTP_BODIES_BYTES_MAX: Final = 64 * 1024 * 1024  # all partially received bodies together
USUAL_BODY_BYTES_MAX: Final = 512  # longer registrations skip the fast path
USUAL_PORTS_MAX: Final = 1024  # validated port lists cached by the fast path
HTTP_HEADERS_MAX: Final = 64
HTTP_RATE_MAX: Final = 1_000_000  # the largest http.rate_limit, in requests per second
HTTP_HANDSHAKES_MAX: Final = 4_096  # TLS handshakes in progress, including those of xDS
HTTP_HANDSHAKE_S_MAX: Final = 5.0  # TLS handshake
HTTP_IDLE_S_MAX: Final = 300.0  # keep-alive connection without a request
HTTP_SEND_S_MAX: Final = 60.0  # for a client to read a response that exceeds the kernel buffers
HTTP_SENDING_BYTES_MAX: Final = 64 * 1024 * 1024  # all unsent responses together
HTTP_LINGER_S_MAX: Final = 5.0  # keep reading after rejecting a body, so that the client sees the response
HTTP_LINGERING_MAX: Final = 128  # rejected connections that stay open for that long
HTTP_RESTORE_S_MAX: Final = 3600.0  # to upload and restore a backup
HTTP_BACKUPS_MAX: Final = 2  # backups that a node writes at once; each holds a copy of the state
QUERY_PARAMETERS_MAX: Final = 32  # per request
JSON_DEPTH_MAX: Final = 16  # nesting in a request body
JSON_VALUES_MAX: Final = 50_000  # per body, roughly: 10,000 heartbeats of three names and a lease
JSON_CONTAINERS_MAX: Final = 100_000  # arrays and objects per body; more than any valid body has
PROBLEM_ERRORS_MAX: Final = 32  # field errors listed in one response
LIST_LIMIT_DEFAULT: Final = 1_000  # entries per page without ?limit=
LIST_LIMIT_MAX: Final = 10_000  # the largest ?limit=
SEARCH_WORDS_MAX: Final = 32  # in ?search=
OVERVIEW_BYTES_MAX: Final = 512 * 1024  # of instances per page with ?overview=, roughly
LIST_BYTES_MAX: Final = 8 * 1024 * 1024  # per page, roughly; a full page ends early, with "next"
HEARTBEATS_PER_REQUEST_MAX: Final = 10_000  # instances per heartbeat batch
REGISTRATIONS_PER_REQUEST_MAX: Final = 1_000  # instances per bulk registration
LEASES_ASKED_MAX: Final = 1_000  # instances per lease lookup request
HEARTBEATS_WAITING_MAX: Final = 200_000  # per node, forwarded to the leader and awaiting its response
HEARTBEAT_TIMEOUT_S: Final = 2.0
REMAINING_TIMEOUT_S: Final = 1.0  # wait for the leader to report remaining TTLs
REMAINING_WAIT_S: Final = 0.04  # the same for a default read of instances, beyond the network's round trip
REMAINING_AGE_S_MAX: Final = 0.5  # a follower reuses the leader's report for this long
REMAINING_LEASES_MAX: Final = 50_000  # leases in those reports, and in one request for them
CONSUL_NAME_CHARS_MAX: Final = 512
CONSUL_LIST_MAX: Final = 64  # checks per Consul service
CONSUL_TAGS_MAX: Final = 1_024  # from feature level 8, like the next two
CONSUL_TAG_CHARS_MAX: Final = 16_384
CONSUL_CHECK_TTL_MS_MAX: Final = 365 * 24 * 3_600_000
CONSUL_QUERIES_MAX: Final = 1_000  # prepared queries
CONSUL_FILTER_CHARS_MAX: Final = 4_096
CONSUL_FILTER_DEPTH_MAX: Final = 32  # nested parentheses and negations
CONSUL_VALUE_BYTES_MAX: Final = VALUE_BYTES_MAX  # a value in Consul's KV store; 512 bytes less below feature level 8
CONSUL_KEYS_MAX: Final = 100_000  # keys returned or scanned for one response
CONSUL_ANSWER_BYTES_MAX: Final = 16 * 1024 * 1024  # values in one response
CONSUL_EVENT_BYTES_MAX: Final = 8 * 1024
ENVOY_RESOURCES_MAX: Final = 10_000  # services per Envoy request
ENVOY_ANSWER_BYTES_MAX: Final = 16 * 1024 * 1024  # for several services; a single service may be larger
ENVOY_CACHE_BYTES_MAX: Final = 64 * 1024 * 1024  # encoded endpoints of large services, for REST and gRPC together
ENVOY_CACHE_COPIES_MAX: Final = 4  # the cache may exceed that limit, up to this many times its largest entry
XDS_CONNECTIONS_MAX: Final = 8_192
XDS_CONNECTIONS_PER_CLIENT_MAX: Final = 4_096  # gRPC in Java and Go has one for each target
XDS_STREAMS_MAX: Final = 8_192
XDS_STREAMS_PER_CLIENT_MAX: Final = 4_096  # an Envoy without an aggregated stream has one for each cluster
XDS_FOLLOWED_MAX: Final = 500_000  # subscribed resources of all streams together
XDS_SOURCES_MAX: Final = 16  # cluster names that Envoys use for this node; each has its own resources
XDS_REQUEST_BYTES_MAX: Final = 1024 * 1024
XDS_UNREAD_BYTES_MAX: Final = 64 * 1024 * 1024  # all incomplete or queued requests together
XDS_RESPONSE_BYTES: Final = 1024 * 1024  # endpoints per response; a single service may be larger
XDS_ANSWER_S_MAX: Final = 60.0  # for a client to read and ACK or NACK a response; then its stream is closed
XDS_SILENT_S_MAX: Final = 20.0  # silence before a ping; the client has the same time again to reply
XDS_STALE_S_MAX: Final = 10.0  # of staleness; then streams are closed and only clients without data are served
XDS_IDLE_S_MAX: Final = 60.0  # a connection without a stream
TROUBLE_CHARS_MAX: Final = 1_000  # disk error text that a node reports to its peers
TROUBLE_S_MAX: Final = 5.0  # such a report expires unless it is repeated
BARRIER_TIMEOUT_S: Final = 5.0  # wait of a linearizable read
AHEAD_S_MAX: Final = 10.0  # wait for a revision that this node has not reached; then 503
WATCH_BACKLOG_BYTES_MAX: Final = 1024 * 1024  # buffered for the slower watchers of one topic
WATCH_BACKLOGS_BYTES_MAX: Final = 32 * 1024 * 1024  # all watch backlogs together
WATCH_STATES_MAX: Final = 16  # large initial states being sent at once
WATCH_STALL_S_MAX: Final = 30.0  # a watch whose client does not read for this long is closed
WATCH_STATE_STALL_S_MAX: Final = 5.0  # the same while it receives a large initial state and other watches are queued
WATCH_PROGRESS_S: Final = 15.0  # an idle watch gets the current revision at this interval
READ_TURN_S_MAX: Final = 0.003  # for all reads together, in one turn of the event loop
READ_ARRIVALS_MAX: Final = 32  # read requests parsed in one turn
READ_QUEUE_S_MAX: Final = 5.0  # a read that cannot start within this time is rejected
READ_BODIES_BYTES_MAX: Final = 128 * 1024 * 1024  # of large responses being sent; equal bodies count once
READ_STALL_S_MAX: Final = 2.0  # without progress; then a client may be disconnected to free that space
WOKEN_ANSWERS_MAX: Final = 32  # blocking queries woken in one turn; each builds its response in about 0.1 ms
LISTS_BYTES_MAX: Final = 4 * 1024 * 1024  # cached, encoded service listings
LISTINGS_BYTES_MAX: Final = 32 * 1024 * 1024  # cached counts and searches of the web UI, or four times the largest
SELECTIONS_BYTES_MAX: Final = 32 * 1024 * 1024  # cached candidates of large services, for /selection
CONSUL_LISTS_BYTES_MAX: Final = 32 * 1024 * 1024  # cached, encoded instances of Consul's health and catalog lists
CONSUL_TAG_LISTS_BYTES_MAX: Final = 16 * 1024 * 1024  # cached names and tags of services, for catalog/services
CONSUL_SCANS_BYTES_MAX: Final = 64 * 1024 * 1024  # cached JSON of reads of the whole catalog; about 200,000 checks
CONSUL_FILTERED_SCANS_MAX: Final = 8  # such reads with different filters whose results are kept
CONSUL_SCAN_CHANGES_MAX: Final = 50_000  # instances and nodes that may change before an unread result is dropped
CONSUL_REMOVED_NAMES_MAX: Final = 16_384  # removed services and nodes that keep their own X-Consul-Index
SHARED_ANSWERS_BYTES_MAX: Final = 16 * 1024 * 1024  # responses cached for half a second for identical blocking queries
EUREKA_WITHHELD_BYTES_MAX: Final = 16 * 1024 * 1024  # cached counts of a namespace's instances that hosts cannot reach
EUREKA_NAMESPACES_MAX: Final = 1_024  # whose instances are kept encoded for the fetches of Eureka clients
EUREKA_RESPONSES_BYTES_MAX: Final = 32 * 1024 * 1024  # cached responses to those fetches
GZIP_BYTES_MIN: Final = 16 * 1024  # smallest response that is compressed
GZIP_WAITING_MAX: Final = 8  # responses being compressed; further ones are sent uncompressed
FOLLOWERS_MAX: Final = 6_144  # blocking queries and watches per node; leaves connections for other requests
FOLLOWERS_PER_CLIENT_MAX: Final = 768
WAIT_S_DEFAULT: Final = 60.0  # of a blocking query without ?wait=
WAIT_S_MAX: Final = 600.0  # the longest ?wait=
WRITE_TIMEOUT_S: Final = 10.0
AGENT_WRITES_MAX: Final = 16  # of edges at once, each for registrations, corrections and check results
VISIBLE_TIMEOUT_S: Final = 1.0  # wait until the DNS workers serve a write
TOKENS_MAX: Final = 10_000  # bearer tokens that have not expired
REMOVED_HOSTS_MAX: Final = 1_000  # whose revoked tokens the cluster remembers
REVOCATIONS_MAX: Final = 50_000  # revoked tokens that a restore does not bring back
TOKEN_SECRET_CHARS_MIN: Final = 32
TOKEN_SECRET_CHARS_MAX: Final = 256
TOKEN_RULES_MAX: Final = 32
TOKEN_OLD_SECRETS_MAX: Final = 16
TOKEN_TTL_MS_MAX: Final = 100 * 365 * 24 * 3_600_000  # the longest lifetime of a token that expires
TOKEN_RULE_CHARS_MAX: Final = 640  # a key plus the rule's prefix
TOKEN_CATCH_UP_S_MAX: Final = 2.0  # wait for a token that may just have been created on another node
IDENTITY_REQUEST_BYTES_MAX: Final = 8 * 1024  # the body of a request for a service's identity
ISSUERS_MAX: Final = 64  # trusted issuers of JWTs
ISSUER_NAME_CHARS_MAX: Final = 32  # it is part of the names of tokens
ISSUER_KEYS_MAX: Final = 100
ISSUER_KEYS_BYTES_MAX: Final = 256 * 1024  # a JWKS, or a request that holds one
JWT_CHARS_MAX: Final = 16 * 1024
LOGIN_BYTES_MAX: Final = 20 * 1024  # the body of a login
LOGINS_MAX: Final = 50  # per second, address and node
LOGIN_TOKENS_MAX: Final = 1_000  # of one subject: valid ones, and new ones without an expiry per hour and node
LOGIN_RESERVED_TOKENS: Final = 1_000  # logins leave room for hosts and operators
LOGIN_TTL_MS_MAX: Final = 24 * 3_600_000
IDENTITY_SIGNATURES_MAX: Final = 50  # per second, token and node
IDENTITY_GRANTS_PENDING_MAX: Final = 5_000  # audit records that a node has not written yet
IDENTITY_REFUSALS_PENDING_MAX: Final = 50  # the same for refusals; the rest are counted in one record

# Feed and DNS
FEED_FRAME_BYTES_MAX: Final = 16 * 1024 * 1024  # workers get a full copy instead of a larger frame
FEED_BACKLOG_BYTES_MAX: Final = 64 * 1024 * 1024  # unsent data per worker; then it is disconnected
FEED_WORKER_FRAME_BYTES_MAX: Final = 1024 * 1024  # what a worker may send in one frame
FEED_CONNECTIONS_MAX: Final = 128  # to a node's feed socket
FEED_SHARED_BYTES_MAX: Final = 16 * 1024 * 1024  # encoded changes, kept briefly for edges that catch up together
FEED_STATES_MAX: Final = 4  # full states being sent to edges at once; requests within 5 s share one
EDGE_HISTORIES_MAX: Final = 64  # previous history IDs that an edge remembers and does not return to
EDGE_NODES_MAX: Final = 32  # nodes that an edge may follow
FEED_HELLO_S_MAX: Final = 5.0  # for a worker to send its first frame
FEED_SYNC_S_MAX: Final = 30.0  # without progress on a full copy; incremental changes have VISIBLE_TIMEOUT_S
WORKER_CONNECT_S_MAX: Final = 15.0  # a serving worker that does not connect to the feed is replaced
CHILD_SILENT_S_MAX: Final = 30.0  # a node process or worker whose event loop hangs is killed
DNS_WORKERS_MAX: Final = 64
DNS_LINGER_S_MAX: Final = 20  # the largest dns.linger, so that a shutdown takes at most 23 s
DNS_STALE_S_MAX: Final = 30 * 86_400  # the largest dns.max_stale
DNS_UDP_BYTES_DEFAULT: Final = 1232  # without dns.udp_max; no usual link fragments a response of this size
DNS_UDP_BYTES_MAX: Final = 8192  # the largest dns.udp_max, and its default for loopback clients
DNS_TCP_CONNECTIONS_MAX: Final = 512
DNS_TCP_CONNECTIONS_PER_CLIENT_MAX: Final = 64
DNS_TCP_IDLE_S_MAX: Final = 10.0
DNS_TCP_QUERY_S_MAX: Final = 5.0
DNS_TCP_OUTSTANDING_BYTES_MAX: Final = 256 * 1024  # unread responses per connection; then reading pauses
DNS_TLS_HANDSHAKE_S_MAX: Final = 5.0  # for DNS over TLS or HTTPS
DNS_HTTPS_STREAMS_MAX: Final = 100  # concurrent queries per connection, as clients expect (RFC 9113 section 6.5.2)
DNS_CACHE_BYTES_MAX: Final = 48 * 1024 * 1024  # per worker
DNS_INDEX_BYTES_MAX: Final = 16 * 1024 * 1024  # per worker; the indexes that queries build for packed services
DNS_ANSWERS_DEFAULT: Final = 100  # dns.max_answers: records of one type per response
DNS_ANSWERS_MAX: Final = 4_096  # A records of 16 bytes that fill a TCP message
DNS_AUDIENCES_MAX: Final = 4096  # combinations of host and network that a worker tells apart before it starts again
DNS_AUDIENCE_INSTANCES_MAX: Final = 100_000  # per worker; the copies of instances for those combinations
DNS_WAITING_QUERIES_MAX: Final = 1024  # that wait for a service address; further ones get the instances
DNS_FORMER_NAMES_MAX: Final = 8192  # of services that have recently ceased to exist; a worker then forgets the oldest
DNS_ASKERS_MAX: Final = 16_384  # clients whose network, cookie and permissions a worker caches
DNS_REFUSED_CLIENTS_MAX: Final = 1024  # whose queries a worker counts; it forgets the one that has been silent longest
DNS_RATE_COUNTS_MAX: Final = 65_536  # client networks that a worker counts separately per second
DNS_RATE_MAX: Final = 1_000_000  # the largest dns.rate_limit, dns.rate_slip and dns.query_log
TSIG_KEYS_MAX: Final = 64
TSIG_FILE_BYTES_MAX: Final = 4_096  # read from a TSIG key file
DNS_SECONDARIES_MAX: Final = 32  # secondaries that a node sends NOTIFY to
DNS_UPDATES_MAX: Final = 256  # in progress per worker and per node
DNS_UPDATES_ANSWERED_MAX: Final = 4_096  # responses that a node caches for retransmitted updates
DNS_UPDATE_RECORDS_MAX: Final = 256  # per message, including prerequisites; an instance has about 80
DNS_TRANSFERS_MAX: Final = 8  # concurrent zone transfers per worker
DNS_JOURNAL_CHANGES_MAX: Final = 8_192  # kept per worker for IXFR; older serials get the full zone
CNAME_CHAIN_MAX: Final = 8  # CNAMEs in one response; a chain of four times as many gets SERVFAIL
RESOLVE_MIRRORED_MAX: Final = 10_000  # instances of several failover sites that one GET /api/v1/resolve indexes
DNS_EXTRA_ZONES_MAX: Final = 64
DNS_STATIC_FILES_MAX: Final = 64  # hosts files and zone files together
DNS_STATIC_FILE_BYTES_MAX: Final = 4 * 1024 * 1024
DNS_STATIC_RECORDS_MAX: Final = 50_000  # in all files, including the PTR records of hosts files
DNS_STATIC_RECORD_BYTES_MAX: Final = 16 * 1024
DNS_ZONE_ENTRY_BYTES_MAX: Final = 128 * 1024  # the text of one record or directive
DNS_ZONE_INCLUDE_DEPTH_MAX: Final = 16  # nested $INCLUDE directives
DNS_ZONE_INCLUDES_MAX: Final = 1_000  # $INCLUDE directives that are followed, in all zone files
RESOLV_CONF_BYTES_MAX: Final = 64 * 1024  # a resolv.conf in dns.forward
DNS_FREE_NAME_RESPONSES_MAX: Final = 4_096  # cached per worker for one service's aliases, and for the static records
DNS_PTR_NAMES_MAX: Final = 8
STALE_AFTER_S: Final = 2.0  # since the state was last known to be current; then responses are marked stale
DNS_TCP_OWED_MAX: Final = 64  # forwarded queries pending per TCP connection
DNS_FORWARD_UPSTREAMS_MAX: Final = 16
DNS_FORWARDS_MAX: Final = 512  # queries per worker that wait for upstream servers
DNS_FORWARD_PATHS_MAX: Final = 3  # forwarding paths through our other nodes on which one query is in flight separately
DNS_FORWARD_TRIES_MAX: Final = 6  # per query
DNS_FORWARD_SOCKETS_MAX: Final = 1_024  # upstream sockets per worker
DNS_FORWARD_S_MAX: Final = 4.0  # wait for an upstream response; resolvers give up after 5 s
DNS_FORWARD_CACHE_ENTRIES_MAX: Final = 16_384
DNS_FORWARD_CACHE_BYTES_MAX: Final = 16 * 1024 * 1024  # cached upstream responses per worker
DNS_FORWARD_TTL_S_MAX: Final = 3600
DNS_FORWARD_DENIAL_TTL_S_MAX: Final = 60  # cached NXDOMAIN and NODATA responses
DNS_FORWARD_STALE_S_MAX: Final = 86_400  # RFC 8767 section 5
DNS_FORWARD_FAILURE_S: Final = 1.0  # RFC 9520 section 3.2

# Active health checks
CHECKS_OPEN_MAX: Final = 256  # concurrent checks; others are queued
CHECK_ANSWER_BYTES_MAX: Final = 16 * 1024  # bytes of a response that are read and discarded
CHECK_FRAMES_MAX: Final = 64  # HTTP/2 frames in the response to a gRPC check; servers need about ten
CHECK_NETWORKS_MAX: Final = 256  # entries in [checks] allow
PORT_REPORTS_MAX: Final = 100  # closed or reopened ports in one request of an agent
VERDICTS_PER_COMMAND_MAX: Final = 1_000  # health check results
RELOCATIONS_PER_COMMAND_MAX: Final = 500  # instances that follow a change of their agent's locality

# Kubernetes
KUBERNETES_PAGE_BYTES_MAX: Final = 64 * 1024 * 1024  # 500 objects, each at most 1.5 MiB (etcd) and usually a few KiB
KUBERNETES_LINE_BYTES_MAX: Final = 4 * 1024 * 1024  # one object in a watch, or an error body
KUBERNETES_SLICE_ENDPOINTS_MAX: Final = 1000  # per exported EndpointSlice; the API server rejects more
KUBERNETES_EXPORT_PORTS_MAX: Final = 100
KUBERNETES_EXPORT_WARNINGS_MAX: Final = 20  # per replica, in its key

# Consul as the source of a sync
CONSUL_SOURCE_BYTES_MAX: Final = 512 * 1024 * 1024  # the catalog is one response, with about 1 KiB per instance

# etcd and ZooKeeper as the source of a sync
SYNC_SOURCE_KEYS_MAX: Final = 2 * INSTANCES_MAX  # keys or znodes, including those that are not instances
ETCD_RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024  # a page of keys, or one message of a watch

# Files that users supply
FILE_BYTES_MAX: Final = 16 * 1024 * 1024  # unless the kind of file has a limit of its own
FILE_DEPTH_MAX: Final = 100  # nested lists and objects
TOML_FILE_BYTES_MAX: Final = 512 * 1024  # a table of two characters takes about 1 KB of memory
TOKEN_FILE_BYTES_MAX: Final = 64 * 1024  # also a password
PEM_FILE_BYTES_MAX: Final = 2 * 1024 * 1024  # about 1,000 certificates
PROCFILE_BYTES_MAX: Final = 64 * 1024
# A full store, if JSON triples every byte as it does in a non-ASCII key, and adds 64 bytes to each entry
KV_IMPORT_BYTES_MAX: Final = 3 * KEYS_BYTES_MAX + 64 * 1024 * 1024

# Container tracker
AGENT_EVENTS_MAX: Final = 500  # kept for the container tracker's /events

# Containers reported by hooks and the CNI plugin
# containers that the attendant (`discovery attend`) keeps registered on one host
CONTAINERS_ATTENDED_MAX: Final = 4_096
CONTAINERS_CREWS_MAX: Final = 32  # distinct server lists that get their own threads
CONTAINER_STATE_BYTES_MAX: Final = 1024 * 1024  # input from a runtime to the OCI hook
CONTAINER_HOOK_S_MAX: Final = 1.0  # a hook always exits within this time
CNI_WAIT_S_MAX: Final = 10.0  # the longest "wait" that a network may set
CNI_CONFIG_BYTES_MAX: Final = 16 * 1024 * 1024  # input from a runtime to the CNI plugin
CNI_COMMAND_S_MAX: Final = 15.0  # the CNI plugin abandons a command after this time
