"""Print the msgspec types whose first decoding happens outside the main thread. Run this in a new process."""

import contextlib
import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import msgspec

from discovery.base.errors import CorruptData
from discovery.base.kubernetes.credentials import PLUGIN_VERSIONS, ExecPlugin
from discovery.base.kubernetes.transport import ApiConfig
from discovery.cluster.store.snapshot import backup
from discovery.integrations.syncs.kubernetes.source import Cluster, ObjectCache
from harness.fakes.kubernetes import ApiServer, Fault, error, event, pod, status
from harness.waiting import eventually

WAIT_S = 60
inspected = set()


class Control(msgspec.Struct):
    """A type that the probe must report."""


def record_inspections():
    """Wrap a function that msgspec calls once for each type."""
    inspect = msgspec._utils._get_class_mro_and_typevar_mappings

    def record(struct):
        if threading.current_thread() is not threading.main_thread():
            inspected.add(struct.__name__)
        return inspect(struct)

    msgspec._utils._get_class_mro_and_typevar_mappings = record


def mirror(api, pool):
    credential = json.dumps({"apiVersion": PLUGIN_VERSIONS[0], "kind": "ExecCredential", "status": {"token": "t"}})
    cache = ObjectCache()
    cluster = Cluster(ApiConfig(api.url, ExecPlugin(["echo", credential], PLUGIN_VERSIONS[0])), cache, "")
    cluster.start()
    eventually(lambda: all(status.connected for status in cluster.statuses()), WAIT_S)
    api.service("web")
    api.slice("web", pod("web-0", "10.0.0.1"))
    eventually(lambda: all(cache.get(("default", "web"))), WAIT_S)
    pool.submit(cluster.read, ("default", "web")).result()
    for fault, text in ((error(403, "denied"), "denied"), (Fault(body=event("ERROR", status(500, "away"))), "away")):
        api.faults["watch"] = fault
        api.end_watches()
        eventually(lambda text=text: any(text in status.error for status in cluster.statuses()), WAIT_S)


def read_backup_header():
    with contextlib.suppress(CorruptData):
        backup.Reader().push(backup.MAGIC + b"1\n{}\n")


record_inspections()
with contextlib.closing(ApiServer()) as server, ThreadPoolExecutor(1) as threads:
    threads.submit(msgspec.convert, {}, Control).result()
    threads.submit(read_backup_header).result()
    mirror(server, threads)
json.dump(sorted(inspected), sys.stdout)
