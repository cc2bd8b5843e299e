"""A host with the container network outlasts a cleanup job in its data directory."""

import pytest

from harness.cluster.engine_hosts import TIMEOUT_S, docker_on, hosts_with_engines
from harness.containers import namespace_projects as projects
from harness.containers.namespace_projects import container_process, stopped, up, wait_for
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(300)]

DATA = "/var/lib/discovery"
DIGESTS = f"cd {DATA} && cat overlay/roles.json overlay/ledger.json overlay/fence.json tls/* operator-token | cksum"


def test_files_come_back_and_a_promotion_works(tmp_path):
    with hosts_with_engines(tmp_path, {"n1": docker_on(1), "worker": docker_on(1)}) as (n1, worker):
        projects.set_up(n1, edges=[worker])
        up(n1, "db.shop")
        web = up(n1, "web.shop")
        wait_for(web, "db.shop", n1)
        up(worker, "db.shop", priority="1")
        eventually(lambda: "shop/db" in n1.run(f"grep -o 'contested.*' {DATA}/overlay/roles.json"), TIMEOUT_S)
        eventually(lambda: "172." in n1.run(f"cut -d '}}' -f 1 {DATA}/overlay/fence.json"), TIMEOUT_S)
        pid, digests = container_process(n1), n1.run(DIGESTS)

        for damage in ("rm overlay/*.json", "truncate -s 0 overlay/*.json tls/* operator-token", f"mv {DATA} {DATA}.1"):
            n1.run(f"cd {DATA} && {damage}")
            eventually(lambda: n1.machine.shell(DIGESTS).stdout.strip() == digests.strip(), TIMEOUT_S, damage)
        n1.run(f"rm -rf {DATA}.1")

        assert container_process(n1) == pid
        wait_for(web, "db.shop", n1)
        up(n1, "cache.shop")
        wait_for(web, "cache.shop", n1)
        with stopped([pid]):
            assert n1.machine.shell("discovery service promote db.shop --host worker").returncode == 1
            assert "container process that does not respond" in n1.machine.shell("discovery status").stdout
        eventually(lambda: n1.run("discovery service promote db.shop --host worker"), TIMEOUT_S, "the promotion")
        wait_for(web, "db.shop", worker)
