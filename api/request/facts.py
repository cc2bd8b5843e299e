"""What an endpoint declares about itself, so that edges and agents treat it alike in every API."""

from enum import Enum, auto


class Fact(Enum):
    """One thing that the requests to an endpoint do or need."""

    # The change that an agent's record follows (discovery.api.local_clients). An endpoint has at most one of these.
    REGISTERS_INSTANCE = auto()
    REGISTERS_INSTANCES = auto()
    RENEWS_INSTANCE = auto()
    RENEWS_INSTANCES = auto()
    SETS_STATUS = auto()
    REMOVES_INSTANCE = auto()
    WITHDRAWS_INSTANCES = auto()  # takes them out of DNS in another way

    # Reads
    SHOWS_INSTANCES = auto()  # so a local client reads the host's view
    NAMES_CONSUL_SERVICE = auto()  # in the path parameter "name"
    SHOWS_KEYS = auto()
    REPORTS_HEALTH = auto()  # in its status, which a probe may ask for with OPTIONS
    READS_BY_POST = auto()  # the body says what to read
    LISTS_ALL_INSTANCES = auto()  # as a tracker does when it starts

    # Where it is served
    NEEDS_NODE = auto()  # an edge lacks the data, although the request needs no permission to write
    NEEDS_AGENT = auto()  # its IDs belong to the agent that the client has called
    NEEDS_NO_STATE = auto()  # a node serves it before the cluster has formed
    NEEDS_NO_LEADER = auto()  # although it is no GET, so a node that is cut off serves it to edges too
    CONCERNS_PROCESS = auto()  # it is about the node or edge that receives it

    # How an edge forwards it
    CHANGES_NO_STATE = auto()  # as the renewal of a lease: it can be repeated, and no copy must catch up
    RENEWS_LEASE = auto()  # the one in the path, so it can join a batch
    REPORTS_CHECK = auto()  # a TTL check, which its client repeats like a renewal
    HONORS_IDEMPOTENCY_KEY = auto()
    CHANGES_TOKENS = auto()
    TRANSFERS_BACKUP = auto()

    TAKES_TOKEN_AS_PASSWORD = auto()  # its clients can send credentials only in a URL
