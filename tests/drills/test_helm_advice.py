"""What the commands advise for a release of the Helm chart, and that the advice works. The tests share one release."""

import json
import re

import pytest

from harness.cluster.releases import PREVIOUS, source_of
from harness.cluster.setup_hosts import TIMEOUT_S
from harness.dev.manifests import CHART
from harness.dev.tree import ROOT
from harness.kubernetes.chart_release import DNS_SERVICE_IP, NAMESPACE, chart_release
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(900)]

RESTORE = "python3 -m discovery.cli.setup.chart.restore"
UPGRADE = ("upgrade", "discovery", str(CHART), "--reset-then-reuse-values", "--disable-openapi-validation")
FOR_HOSTS = r"setup-resolver|dnsmasq|--dns |--http|firewall|in /etc/resolv.conf"


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    with chart_release(tmp_path_factory.mktemp("chart")) as release:
        pod = release.pods[0]
        eventually(lambda: pod.output("discovery status"), TIMEOUT_S, "a healthy cluster")
        pod.output("discovery register shop/web --address 192.0.2.1 --ttl none")
        yield release


@pytest.fixture(scope="module")
def images():
    return {"v1": str(ROOT), "v2": str(ROOT), PREVIOUS: str(source_of(PREVIOUS))}


def printed_command(text):
    return re.search(r"`(kubectl [^`]+)`", text)[1]


def findings(machine, options=""):
    """Return what `status` finds, apart from the slow disk of a busy machine."""
    found = json.loads(machine.shell(f"discovery status --json {options}").stdout)["findings"]
    return [each for each in found if "slow disk" not in each["what"]]


def image(release):
    [nodes] = release.api.items("statefulsets", NAMESPACE)
    return nodes["spec"]["template"]["spec"]["containers"][0]["image"]


def test_first_command_after_the_installation_finds_nothing_and_says_how_to_check_all_nodes(release):
    pod = release.pods[0]
    assert findings(pod) == []
    status = pod.output("discovery status")
    assert "discovery-1, discovery-2" in status

    command = printed_command(status).replace("operator.token", f"{release.client.folder}/home/operator.token")
    complete = release.kubectl_exec(command)
    assert complete.returncode == 0
    assert "kubectl" not in complete.stdout


def test_status_through_the_service_finds_nothing(release):
    for _ in range(3):
        assert findings(release.client) == []


def test_status_from_outside_checks_all_pods_through_a_balancer_that_the_cluster_does_not_know(release):
    release.balance(release.laptop, 30850, release.pods)
    server = "--server https://localhost:30850"
    eventually(lambda: release.laptop.output(f"discovery leader {server}"), TIMEOUT_S, "the balancer")
    assert findings(release.laptop, server) == []


def test_status_through_a_forwarded_port_gives_no_advice_for_hosts(release):
    [finding] = findings(release.laptop)
    assert finding["kind"] == "advice"
    assert not re.search(FOR_HOSTS, finding["remedy"])
    assert printed_command(finding["remedy"]).startswith("kubectl -n discovery exec -i discovery-0 --")


def test_explain_in_a_pod_prints_the_block_for_coredns(release):
    explanation = release.pods[0].shell("discovery explain shop/web").stdout
    assert not re.search(FOR_HOSTS, explanation)
    assert f"forward . {DNS_SERVICE_IP}" in explanation
    assert "reload" in explanation


def test_explain_through_a_forwarded_port_names_no_address_of_a_pod(release):
    explanation = release.laptop.shell("discovery explain shop/web").stdout
    assert not re.search(FOR_HOSTS, explanation)
    assert not any(pod.address in explanation for pod in release.pods)
    assert "CoreDNS" in release.kubectl_exec(printed_command(explanation)).stdout


def test_rollback_to_an_image_of_the_same_level_passes(release, images):
    release.helm_with_hooks(*UPGRADE, "--set=image.tag=v2", images=images)
    release.helm_with_hooks("rollback", "discovery", images=images)
    assert image(release) == "example/discovery:v1"


def test_upgrade_to_an_image_that_cannot_open_the_data_changes_no_pod(release, images):
    with pytest.raises(ValueError, match="pre-upgrade"):
        release.helm_with_hooks(*UPGRADE, f"--set=image.tag={PREVIOUS}", images=images)
    assert image(release) == "example/discovery:v1"


def test_rollback_to_an_image_that_cannot_open_the_data_changes_no_pod(release, images):
    release.helm(*UPGRADE, f"--set=image.tag={PREVIOUS}", "--no-hooks")  # no kubelet acts on this revision
    release.helm_with_hooks(*UPGRADE, "--set=image.tag=v2", images=images)

    with pytest.raises(ValueError, match="discovery-level-check"):
        release.helm_with_hooks("rollback", "discovery", images=images)

    assert image(release) == "example/discovery:v2"
    assert "feature level" in release.client.output("cat hook.log")

    history = json.loads(release.helm("history", "discovery", "--output=json"))
    [deployed] = [each["revision"] for each in history if each["status"] == "deployed"]
    release.helm_with_hooks("rollback", "discovery", str(deployed), images=images)  # as the log says
    assert image(release) == "example/discovery:v2"
    release.helm_with_hooks(*UPGRADE, images=images)


def test_nodes_without_volumes_name_their_newest_backup_and_keep_it_from_an_empty_start(release):
    pod, other, _ = release.pods
    pod.output("discovery kv put kept yes")
    history = json.loads(pod.output("discovery status --json"))["history"]
    eventually(lambda: list(release.backups.glob("*.snapshot")), TIMEOUT_S, "a scheduled backup")
    # It stands for the next scheduled one, which another node takes.
    newest = f"{release.backups}/discovery-$(date -u -d '+1 minute' +%Y%m%dT%H%M%SZ)-{other.name}-{history}.snapshot"
    pod.output(f"discovery snapshot save {newest}")

    release.lose_volumes()

    def report():
        status = pod.shell("discovery status").stdout
        return status.startswith("BROKEN: all data is lost") and status

    status = eventually(report, TIMEOUT_S, "the wait for a backup")
    assert str(release.backups) in status
    assert "--start-empty" not in status

    refused = pod.shell(f"{RESTORE} --start-empty")
    assert refused.returncode == 1
    assert "--force" in refused.stderr

    restored = release.kubectl_exec(printed_command(status))
    assert restored.returncode == 0, restored.stderr
    assert eventually(lambda: other.output("discovery kv get kept"), TIMEOUT_S, "the data").strip() == "yes"
