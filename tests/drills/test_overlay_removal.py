"""``overlay remove`` on a host that has the only database of a shared project, and an inactive copy of its cache."""

import pytest

from harness.cluster.engine_hosts import TIMEOUT_S, docker_on, hosts_with_engines
from harness.containers import namespace_projects as projects
from harness.containers.namespace_projects import FAILED, call, up, wait_for
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(300)]


def test_removal_lists_its_victims_and_keeps_an_inactive_copy_fenced(tmp_path):
    with hosts_with_engines(tmp_path, {"n1": docker_on(1), "worker": docker_on(1)}) as (n1, worker):
        projects.set_up(n1, edges=[worker])
        caller = up(n1, "cache.shop")
        neighbor = up(worker, "db.shop")
        wait_for(neighbor, "cache.shop", n1)
        copy = up(worker, "cache.shop")
        wait_for(caller, "db.shop", worker)
        eventually(lambda: "worker (inactive" in n1.run("discovery project list"), TIMEOUT_S, "the copy")
        wait_for(neighbor, "cache", n1)

        def names_the_caller():
            return "shop/db, called by shop/cache" in worker.machine.shell("discovery overlay remove").stderr

        refusal = worker.machine.shell("discovery overlay remove")
        assert refusal.returncode == 1
        assert "--yes" in refusal.stderr
        assert "inactive: cache.shop" in refusal.stderr
        eventually(names_the_caller, TIMEOUT_S, "the count of the call")
        assert call(caller, "db.shop") == "worker"

        worker.run("discovery overlay remove --yes")
        assert call(neighbor, "cache") == FAILED
        assert call(copy, "db") == "worker"
        warning = "lacks the container network"
        eventually(lambda: any(warning in each["what"] for each in n1.findings()), TIMEOUT_S, "the finding")

        worker.run("discovery overlay remove")
        assert call(neighbor, "cache") == FAILED

        copy.remove()
        command = "discovery overlay remove >&2; nft list tables"
        eventually(lambda: "discovery" not in worker.run(command), TIMEOUT_S, "the end of the fence")
