"""What the Helm chart renders, and the plain manifests that come from it. ``tests/drills/test_helm.py`` runs it."""

import json
import subprocess
from pathlib import Path

import pytest
import yaml

from discovery import __version__
from discovery.cli.setup import chart
from discovery.cli.setup.chart.credentials import LAYOUT
from harness.cluster.requirements import require_client
from harness.dev.manifests import CHART, generated, helm
from harness.dev.tree import ROOT

pytestmark = pytest.mark.system

EVERYTHING = ("serviceMonitor.enabled=true", "clientNamespaces={shop}", "sync.export={shop}")
VOLUME = "extraVolumes[0].name=extra,extraVolumes[0].emptyDir.medium=Memory"


def render(*values: str, release: str = "discovery", namespace: str = "discovery") -> dict:
    options = [f"--set={value}" for value in ("image.repository=example/discovery", *values)]
    return by_identity(helm("template", release, str(CHART), f"--namespace={namespace}", *options))


def by_identity(text: str) -> dict:
    objects = filter(None, yaml.safe_load_all(text))
    return {(each["kind"], each["metadata"].get("namespace"), each["metadata"]["name"]): each for each in objects}


def template(objects: dict, kind: str = "StatefulSet") -> dict:
    [workload] = [each for each in objects.values() if each["kind"] == kind]
    return workload["spec"]["template"]


def pod(objects: dict, kind: str = "StatefulSet") -> dict:
    return template(objects, kind)["spec"]


def containers(spec: dict) -> list[dict]:
    return spec.get("initContainers", []) + spec["containers"]


def variables(spec: dict) -> dict:
    return {entry["name"]: entry.get("value") for entry in spec["containers"][0]["env"]}


def kustomize(directory: Path) -> dict:
    """Return the objects of a directory, after a user has chosen another namespace."""
    file = directory / "kustomization.yaml"
    file.write_text(file.read_text().replace("namespace: discovery", "namespace: infra"))
    return by_identity(subprocess.check_output([require_client("kubectl"), "kustomize", directory], text=True))


def test_plain_manifests_are_current() -> None:
    for name, text in generated().items():
        assert (ROOT / "deploy/kubernetes" / name).read_text() == text, "run make manifests"


def test_chart_has_the_version_of_the_project() -> None:
    metadata = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert metadata["version"] == __version__
    assert metadata["appVersion"] == __version__
    assert pod(render())["containers"][0]["image"] == f"example/discovery:{__version__}"


def test_node_reads_the_files_that_its_setup_writes() -> None:
    spec = pod(render())
    assert spec["initContainers"][0]["command"] == ["python3", "-m", chart.__name__]
    assert variables(spec)["DISCOVERY_TLS_CA"] == str(LAYOUT.ca)
    assert variables(spec)["DISCOVERY_TLS_CA_KEY"] == str(LAYOUT.ca_key)
    assert variables(spec)["DISCOVERY_TLS_CERT"] == str(LAYOUT.cert)
    assert variables(spec)["DISCOVERY_TLS_KEY"] == str(LAYOUT.key)


def test_manual_lists_every_value() -> None:
    manual = (ROOT / "docs/reference/helm.md").read_text()
    for name, value in yaml.safe_load((CHART / "values.yaml").read_text()).items():
        has_fields = isinstance(value, dict) and value and name != "resources"
        for path in [f"{name}.{field}" for field in value] if has_fields else [name]:
            assert f"`{path}`" in manual


def test_output_is_repeatable_and_holds_no_secret() -> None:
    objects = render(*EVERYTHING)
    assert objects == render(*EVERYTHING)
    secrets = [each for each in objects.values() if each["kind"] == "Secret"]
    assert [set(each) for each in secrets] == [{"apiVersion", "kind", "metadata"}] * 4


def test_output_for_kubectl_has_no_hook() -> None:
    assert "Pod" not in {kind for kind, _, _ in render()}


def test_releases_share_no_object_and_select_only_their_own_pods() -> None:
    first, neighbor, elsewhere = render(), render(release="blue"), render(namespace="infra")
    assert not first.keys() & neighbor.keys()
    assert not first.keys() & elsewhere.keys()
    selector = neighbor["Service", "discovery", "blue-discovery"]["spec"]["selector"]
    assert selector["app.kubernetes.io/name"] == "blue-discovery"
    assert selector.keys() == first["Service", "discovery", "discovery"]["spec"]["selector"].keys()


def test_five_nodes_know_each_other() -> None:
    objects = render("nodes=5")
    assert objects["StatefulSet", "discovery", "discovery"]["spec"]["replicas"] == 5
    assert len(variables(pod(objects))["DISCOVERY_PEERS"].split(",")) == 5
    assert len(variables(pod(objects, "Deployment"))["DISCOVERY_SERVER"].split(",")) == 5


@pytest.mark.parametrize(("values", "initial"), [("nodes=3", 3), ("nodes=5", 5), ("nodes=5,initialNodes=3", 3)])
def test_claim_template_keeps_the_annotation_of_the_installation(values: str, initial: int) -> None:
    [claim] = render(values)["StatefulSet", "discovery", "discovery"]["spec"]["volumeClaimTemplates"]
    layout = f"nodes={initial},tls.enabled=true,clusterDomain=cluster.local"  # as in release 0.9.0
    assert claim["metadata"]["annotations"] == {"discovery/layout": layout}


def test_grown_release_expects_five_pods_and_needs_all_to_bootstrap() -> None:
    objects = render("nodes=5,initialNodes=3")
    pods = json.loads(objects["ConfigMap", "discovery", "discovery-setup"]["data"]["settings"])["pods"]
    peers = variables(pod(objects))["DISCOVERY_PEERS"]
    peers = peers.replace("$(PEERS)", "discovery-peers.discovery.svc.cluster.local")
    assert peers.split(",") == [f"{each['id']}={each['raft']}" for each in pods]


def test_values_reach_the_pods() -> None:
    objects = render(
        "storage.size=20Gi,storage.className=fast,resources.limits.memory=1Gi,antiAffinity=preferred,ipv6=true",
        "image.pullSecrets={pull},nodeSelector.pool=infra,tolerations[0].key=infra,sync.args={--namespace=shop}",
        "env.DISCOVERY_HTTP_RATE_LIMIT=1000000,env.DISCOVERY_DNS_FORWARD=cluster.local=192.0.2.10",
    )
    [claim] = objects["StatefulSet", "discovery", "discovery"]["spec"]["volumeClaimTemplates"]
    assert claim["spec"]["resources"]["requests"]["storage"] == "20Gi"
    assert claim["spec"]["storageClassName"] == "fast"
    node, sync = pod(objects), pod(objects, "Deployment")
    assert node["containers"][0]["resources"]["limits"] == {"memory": "1Gi"}
    assert list(node["affinity"]["podAntiAffinity"]) == ["preferredDuringSchedulingIgnoredDuringExecution"]
    assert variables(node)["DISCOVERY_HTTP"] == "[::]:8500"
    assert variables(node)["DISCOVERY_HTTP_RATE_LIMIT"] == "1000000"
    assert variables(node)["DISCOVERY_DNS_CLIENTS"] == "0.0.0.0/0,::/0"
    [container] = pod(render("env.DISCOVERY_DNS_CLIENTS=default"))["containers"]
    assert [each["value"] for each in container["env"] if each["name"] == "DISCOVERY_DNS_CLIENTS"] == ["default"]
    assert variables(node)["DISCOVERY_DNS_FORWARD"] == "@cname=/etc/resolv.conf,cluster.local=192.0.2.10"
    assert "--namespace=shop" in sync["containers"][0]["args"]
    for spec in (node, sync):
        assert spec["imagePullSecrets"] == [{"name": "pull"}]
        assert spec["nodeSelector"] == {"pool": "infra"}
        assert spec["tolerations"] == [{"key": "infra"}]


def test_labels_annotations_and_priority_reach_all_pods_and_no_selector() -> None:
    objects = render("podLabels.team=infra,podAnnotations.note=a: {{ b }} #c,priorityClassName=high")
    for kind, name in (("StatefulSet", "discovery"), ("Deployment", "discovery-sync")):
        selector = objects[kind, "discovery", name]["spec"]["selector"]["matchLabels"]
        metadata = template(objects, kind)["metadata"]
        assert "team" not in selector
        assert metadata["labels"] == selector | {"team": "infra"}
        assert metadata["annotations"]["note"] == "a: {{ b }} #c"
        assert pod(objects, kind)["priorityClassName"] == "high"
    assert "kubectl.kubernetes.io/default-container" in template(objects)["metadata"]["annotations"]


def test_security_contexts_change_only_the_given_fields() -> None:
    objects = render(
        "podSecurityContext.runAsUser=1000680000,podSecurityContext.runAsGroup=0,podSecurityContext.fsGroup=null",
        "securityContext.readOnlyRootFilesystem=false,securityContext.capabilities.add={NET_BIND_SERVICE}",
    )
    for spec in (pod(objects), pod(objects, "Deployment")):
        assert spec["securityContext"]["runAsUser"] == 1000680000
        assert spec["securityContext"]["runAsGroup"] == 0
        assert spec["securityContext"]["runAsNonRoot"]
        assert "fsGroup" not in spec["securityContext"]
        for container in containers(spec):
            assert container["securityContext"] == {
                "allowPrivilegeEscalation": False,
                "readOnlyRootFilesystem": False,
                "capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]},
            }


@pytest.mark.parametrize(
    ("prefix", "kind", "other"), [("", "StatefulSet", "Deployment"), ("sync.", "Deployment", "StatefulSet")]
)
def test_placement_and_volumes_reach_only_their_own_pods(prefix: str, kind: str, other: str) -> None:
    values = (
        "affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].weight=1",
        "topologySpreadConstraints[0].maxSkew=1",
        "topologySpreadConstraints[0].topologyKey=rack",
        "topologySpreadConstraints[0].whenUnsatisfiable=DoNotSchedule",
        "extraVolumeMounts[0].name=extra",
        "extraVolumeMounts[0].mountPath=/extra",
        *VOLUME.split(","),
    )
    default = render()
    objects = render(*(prefix + value for value in values))
    spec = pod(objects, kind)
    assert "nodeAffinity" in spec["affinity"]
    assert spec["affinity"]["podAntiAffinity"] == pod(default, kind)["affinity"]["podAntiAffinity"]
    [spread] = spec["topologySpreadConstraints"]
    assert spread["labelSelector"] == {"matchLabels": template(objects, kind)["metadata"]["labels"]}
    assert {"name": "extra", "emptyDir": {"medium": "Memory"}} in spec["volumes"]
    for container in containers(spec):
        assert {"name": "extra", "mountPath": "/extra"} in container["volumeMounts"]
    assert pod(objects, other) == pod(default, other)


def test_own_anti_affinity_replaces_that_of_the_chart() -> None:
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    spec = pod(render(f"affinity.podAntiAffinity.{required}[0].topologyKey=rack"))
    assert spec["affinity"] == {"podAntiAffinity": {required: [{"topologyKey": "rack"}]}}


def test_service_values_expose_only_the_api() -> None:
    default = render(*EVERYTHING)
    objects = render(
        *EVERYTHING,
        "service.type=LoadBalancer,service.nodePort=30850,service.annotations.scheme=internal",
        "service.loadBalancerSourceRanges={192.0.2.0/24}",
    )
    [changed] = [each for identity, each in objects.items() if each != default[identity]]
    assert changed["metadata"]["annotations"] == {"scheme": "internal"}
    assert changed["spec"]["type"] == "LoadBalancer"
    assert changed["spec"]["loadBalancerSourceRanges"] == ["192.0.2.0/24"]
    [port] = changed["spec"]["ports"]
    assert port["targetPort"] == "http"
    assert port["nodePort"] == 30850


def test_external_url_reaches_the_nodes() -> None:
    objects = render("externalURL=https://192.0.2.1:30850,service.type=NodePort,service.externalTrafficPolicy=Local")
    assert variables(pod(objects))["DISCOVERY_EXTERNAL_URL"] == "https://192.0.2.1:30850"
    assert objects["Service", "discovery", "discovery"]["spec"]["externalTrafficPolicy"] == "Local"


def test_rendering_without_a_cluster_keeps_every_namespace() -> None:
    objects = render(*EVERYTHING)
    assert ("ConfigMap", "shop", "discovery-ca") in objects
    assert ("Role", "shop", "discovery-export") in objects


def test_chart_without_the_sync_has_no_token_or_role_for_it() -> None:
    objects = render("sync.enabled=false")
    settings = json.loads(objects.pop(("ConfigMap", "discovery", "discovery-setup"))["data"]["settings"])
    assert list(settings["tokens"]) == ["chart-operator"]
    assert "chart-sync" in settings["revoked"]
    assert "sync" not in json.dumps(list(objects.values()))


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("image.repository=", "image.repository is required"),
        ("image.repository=example/discovery:v1", "put it in image.tag"),
        ("nodes=4", "'/nodes': value must be one of 3, 5"),
        ("replicas=5", "'replicas' not allowed"),
        ("storage.size=5GB", "/storage/size"),
        ("login.ttl=48h", "login.ttl must be at most 24h"),
        ("dnsClusterIP=abc", "/dnsClusterIP"),
        ("login.allow={write:shop}", "/login/allow/0"),
        ("login.allow={read}", "must test or use a claim"),
        ("login.allow={read if aud=discovery and iss=*}", "must test or use a claim"),
        ("zone=cluster.local", "zone must differ"),
        ("tls.enabled=false", "need tls.enabled"),
        ("sync.enabled=false,sync.export={shop}", "needs sync.enabled"),
        ("env.DISCOVERY_PEERS=a", "env cannot set DISCOVERY_PEERS"),
        (r"podLabels.app\.kubernetes\.io/name=x", "podLabels cannot set app.kubernetes.io/name"),
        ("podLabels.team=a b", "/podLabels/team"),
        ("service.type=ExternalName", "/service/type"),
        ("externalURL=https://lb", "externalURL must be"),
        ("externalURL=http://lb.example.com", "externalURL must be"),
        ("externalURL=https://lb.example.com:70000", "externalURL must be"),
        ("externalURL=https://192.0.2.300:30850", "externalURL has an invalid address"),
        ("externalURL=https://192.0.2:30850", "externalURL has an invalid address"),
        ("externalURL=https://0.0.0.0:30850", "externalURL has an invalid address"),
        ("service.externalTrafficPolicy=Local", "service.externalTrafficPolicy needs"),
        ("service.nodePort=30850", "service.nodePort needs"),
        ("service.type=NodePort,service.loadBalancerSourceRanges={192.0.2.0/24}", "needs service.type=LoadBalancer"),
        ("securityContext.fsGroup=1", "move it to podSecurityContext"),
        ("extraVolumes[0].name=data", "extraVolumes cannot use the name data"),
        ("sync.extraVolumes[0].name=token", "sync.extraVolumes cannot use the name token"),
        ("extraVolumeMounts[0].name=typo,extraVolumeMounts[0].mountPath=/x", "add it to extraVolumes"),
        (f"{VOLUME},extraVolumeMounts[0].name=extra,extraVolumeMounts[0].mountPath=/var/lib/discovery/", "in use"),
    ],
)
def test_mistake_is_rejected(value: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        render(value)


@pytest.mark.parametrize(
    ("values", "warns"),
    [
        ("service.type=NodePort,service.nodePort=30850,externalURL=https://192.0.2.1:30850/", False),
        ("service.type=NodePort,service.nodePort=30850,externalURL=https://192.0.2.1:8500", True),
        ("service.type=LoadBalancer,externalURL=https://lb.example.com:8500", False),
        ("service.type=LoadBalancer,externalURL=https://lb.example.com", True),
        ("externalURL=https://192.0.2.1:8500", True),
    ],
)
def test_notes_warn_if_the_service_lacks_the_external_port(values: str, warns: bool) -> None:
    notes = helm("install", "discovery", str(CHART), "--dry-run=client", f"--set=image.repository=example/a,{values}")
    assert ("WARNING: externalURL" in notes) == warns


def test_restore_changes_only_the_settings_of_setup() -> None:
    usual, restoring = render(), render("restore=true")
    [changed] = [each for name, each in restoring.items() if each != usual[name]]
    assert json.loads(changed["data"]["settings"])["restore"] is True
