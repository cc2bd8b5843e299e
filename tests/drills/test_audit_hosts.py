"""The audit trail, dates and log rotation on a cluster that ``init`` and ``join`` made."""

import json
import re
import shlex

import pytest

from discovery.base import limits
from harness.cluster.clocks import ClockOffset, build
from harness.cluster.setup_hosts import join_commands, machines
from harness.waiting import eventually

pytestmark = pytest.mark.long
EDGE_API = 'curl -fsS -H "Authorization: Bearer {}" -X PUT -d hunter2 http://localhost:8500'


def trail(host, options="", prefix=""):
    records = json.loads(host.output(f"{prefix} discovery audit --limit 0 --json {options}"))["records"]
    return [(record["actor"], record["edge"], record["action"], record["name"]) for record in reversed(records)]


def test_trail_is_complete_on_every_host_and_outlives_a_node(tmp_path):
    with machines(tmp_path, ["n1", "n2", "n3", "worker"]) as (n1, n2, n3, worker):
        as_node, as_edge = join_commands(n1.output("discovery init"))
        for host, command in ((n2, as_node), (n3, as_node), (worker, as_edge)):
            host.output(command)
        token = n2.output("discovery tokens create deploy --allow operate").strip()
        worker.output(EDGE_API.format(token) + "/v1/kv/app/password")
        n3.output("discovery kv delete consul/kv/app/password && discovery service set web --dns-ttl 2")
        n1.output("discovery members remove n1")
        expected = [
            ("operator-n2", None, "created", "deploy"),
            ("deploy", "worker", "created", "consul/kv/app/password"),
            ("operator-n3", None, "deleted", "consul/kv/app/password"),
            ("operator-n3", None, "created", "default/web"),
            ("operator-n1", None, "removed", "n1"),
        ]
        for host, prefix in ((n2, ""), (n3, ""), (worker, f"DISCOVERY_TOKEN={token}")):
            eventually(lambda h=host, p=prefix: [row for row in trail(h, "", p) if row in expected] == expected)
        joins = [(action, name) for _, _, action, name in trail(n2, "--kind member")]
        assert joins[:5] == [
            ("added", "n2"),
            ("promoted", "n2"),
            ("added", "n3"),
            ("promoted", "n3"),
            ("added", "worker"),
        ]
        assert not re.search(f"hunter2|{token.rpartition('.')[2]}", n2.output("discovery audit --limit 0"))
        assert worker.shell("discovery audit").returncode == 1


def test_dates_follow_the_clock_after_a_long_stop_and_the_log_rotates(tmp_path, require_tool):
    offset = ClockOffset(tmp_path / "offset", build(require_tool("gcc", "gcc"), tmp_path))
    clock = shlex.join(offset.prefix)
    with machines(tmp_path / "hosts", ["n1"]) as (n1,):
        pid = re.search(r"kill (\d+)", n1.output("discovery init"))[1]
        n1.output("discovery tokens create app --allow read --ttl 1h")
        n1.output(f"kill {pid}; tail --pid={pid} -f /dev/null")
        offset.set(100 * 86_400)
        n1.output(f"{clock} discovery init")
        n1.output(f"{clock} discovery register web --id web-0 --address 10.0.0.9 --ttl none")
        assert "default/web/web-0" in n1.output(f"{clock} discovery events web --since 10m")
        n1.output(f"{clock} discovery tokens create app --allow read --ttl 1h")
        assert trail(n1, "app --since 10m", clock) == [("operator-n1", None, "created", "app")]
        assert len(trail(n1, "app", clock)) == 2

        log = n1.folder / "lib/discovery/discovery.log"
        with log.open("ab") as file:
            file.write(b"filler\n" * (limits.LOG_FILE_BYTES // 7 + 1))
        eventually(lambda: log.stat().st_size < limits.LOG_FILE_BYTES, what="the rotation")
        n1.output(f"{clock} discovery tokens revoke app")
        eventually(lambda: "DELETE /api/v1/tokens/app" in log.read_text(), what="a line from the node process")
        assert "POST /api/v1/tokens" in log.with_name("discovery.log.1").read_text()
