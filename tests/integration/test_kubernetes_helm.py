"""Installations and upgrades of the Helm chart on a real kube-apiserver, where no pod runs."""

import subprocess

import pytest
import yaml

from harness.cluster.debian_hosts import code_blocks
from harness.cluster.releases import PREVIOUS, RELEASES
from harness.cluster.requirements import require
from harness.dev.manifests import CHART, helm
from harness.dev.tree import ROOT
from harness.kubernetes.apiserver import resource_path, running_api_server

pytestmark = pytest.mark.long

IMAGE = "--set=image.repository=example/discovery,image.tag=v1"
QUICK = "--disable-openapi-validation"  # takes seconds, and the API server validates each object anyway
USUAL_VALUES = """
priorityClassName: system-cluster-critical
podLabels: { team: infra }
podAnnotations: { example.com/scrape: "true" }
podSecurityContext: { runAsUser: 1000680000 }
securityContext: { capabilities: { add: [NET_BIND_SERVICE] } }
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{ matchExpressions: [{ key: infra, operator: Exists }] }]
topologySpreadConstraints: [{ maxSkew: 1, topologyKey: rack, whenUnsatisfiable: DoNotSchedule }]
service: { type: NodePort, nodePort: 30850, annotations: { scheme: internal } }
"""


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with running_api_server(tmp_path_factory.mktemp("kubernetes")) as api:
        yield api


@pytest.fixture(scope="module")
def old_chart(tmp_path_factory):
    folder = tmp_path_factory.mktemp("chart")
    archive = ["git", "-C", ROOT, "archive", f"{RELEASES[PREVIOUS]}:deploy/helm/discovery"]
    files = subprocess.run(archive, capture_output=True, check=False)
    require(files.returncode == 0, "the git history")
    subprocess.run(["tar", "-xC", folder], input=files.stdout, check=True)
    return folder


def restricted(api, name):
    api.put("namespaces", {"metadata": {"name": name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}})
    return name


def empty_namespace(api, name):
    """Start to delete a namespace, and remove the chart's objects as the namespace controller would."""
    api.delete("namespaces", name)
    api.kubectl("delete", "configmaps,roles,rolebindings", "--all", f"--namespace={name}").check_returncode()


def finalize_namespace(api, name):
    path = resource_path("namespaces", name=name)
    api.request("PUT", f"{path}/finalize", api.request("GET", path).json() | {"spec": {}})
    assert api.request("GET", path).status == 404


class Release:
    """A Helm release in a new restricted namespace."""

    def __init__(self, api, chart, *options):
        self.namespace = restricted(api, api.namespace())
        self._target = (f"--kubeconfig={api.kubeconfig()}", f"--namespace={self.namespace}")
        helm("install", "discovery", str(chart), IMAGE, QUICK, *self._target, *options)

    def upgrade(self, *options, reuse="--reuse-values"):
        return helm("upgrade", "discovery", str(CHART), reuse, QUICK, *self._target, *options)

    def roll_back(self, revision):
        helm("rollback", "discovery", str(revision), "--no-hooks", *self._target)  # no pod runs here

    def objects(self):
        return list(yaml.safe_load_all(helm("get", "manifest", "discovery", *self._target)))


def admit(api, resource, namespace):
    """Return the spec of a workload's pod, as the API server admits it."""
    [workload] = api.items(resource, namespace)
    pod = workload["spec"]["template"]
    pod["metadata"]["name"] = "p"
    for claim in workload["spec"].get("volumeClaimTemplates", ()):  # as the StatefulSet controller does
        pod["spec"]["volumes"].append({"name": claim["metadata"]["name"], "persistentVolumeClaim": {"claimName": "c"}})
    response = api.request("POST", f"{resource_path('pods', namespace)}?dryRun=All", pod)
    assert response.status == 201, response.body
    return response.json()["spec"]


def test_upgrade_with_the_values_of_the_previous_release_changes_no_object(api, old_chart):
    release = Release(api, old_chart, f"--set=clientNamespaces={{{api.namespace()}}}")
    before = release.objects()
    release.upgrade()
    assert release.objects() == before
    release.upgrade(reuse="--reset-then-reuse-values")
    assert release.objects() == before


def test_usual_values_can_be_added_to_the_previous_release(api, old_chart, tmp_path):
    values = tmp_path / "values.yaml"
    values.write_text(USUAL_VALUES + code_blocks("deploy/kubernetes-recovery.md", "Schedule backups", "yaml")[0])
    release = Release(api, old_chart)
    release.upgrade(f"--values={values}")

    assert admit(api, "deployments", release.namespace)["securityContext"]["runAsUser"] == 1000680000
    [node] = admit(api, "statefulsets", release.namespace)["containers"]
    [directory] = [each["value"] for each in node["env"] if each["name"] == "DISCOVERY_BACKUP_DIR"]
    assert {"name": "backups", "mountPath": directory} in node["volumeMounts"]
    ports = [port for service in api.items("services", release.namespace) for port in service["spec"]["ports"]]
    assert {port["name"]: port["nodePort"] for port in ports if "nodePort" in port} == {"http": 30850}

    release.upgrade("--set=service.type=ClusterIP,service.nodePort=0")
    assert {service["spec"]["type"] for service in api.items("services", release.namespace)} == {"ClusterIP"}


@pytest.mark.parametrize("reuse", ["--reuse-values", "--reset-then-reuse-values"])
def test_removed_user_stays_removed_in_an_upgrade(api, reuse):
    release = Release(api, CHART)
    release.upgrade("--set=podSecurityContext.runAsUser=null", reuse=reuse)
    release.upgrade(reuse=reuse)
    assert "runAsUser" not in admit(api, "statefulsets", release.namespace)["securityContext"]


def test_deleted_client_namespace_does_not_block_upgrades(api, old_chart):
    team, other = api.namespace(), api.namespace()
    release = Release(api, old_chart, f"--set=clientNamespaces={{{team},{other}}}")
    warning = f"The namespace {team} was deleted"

    empty_namespace(api, team)
    assert warning in release.upgrade()
    finalize_namespace(api, team)
    assert warning in release.upgrade()
    assert api.items("rolebindings", other)

    api.namespace(team)
    assert warning not in release.upgrade()
    assert api.items("rolebindings", team)


def test_remedies_for_a_deleted_namespace_in_an_export_and_a_rollback(api):
    team = api.namespace()
    release = Release(api, CHART, f"--set=sync.export={{{team}}}")
    empty_namespace(api, team)
    finalize_namespace(api, team)
    with pytest.raises(ValueError, match=f'namespaces "{team}" not found'):
        release.upgrade()
    release.upgrade("--set-json=sync.export=[]", reuse="--reset-then-reuse-values")

    with pytest.raises(ValueError, match=f'namespaces "{team}" not found'):
        release.roll_back(1)
    api.namespace(team)
    release.roll_back(1)
    assert api.items("rolebindings", team)


def test_misspelled_client_namespace_is_refused(api):
    release = Release(api, CHART)
    with pytest.raises(ValueError, match='namespaces "typo" not found'):
        release.upgrade("--set=clientNamespaces={typo}")
    release.upgrade("--set-json=clientNamespaces=[]", reuse="--reset-then-reuse-values")


def test_pod_of_the_login_guide_is_admitted_in_a_restricted_namespace(api):
    restricted(api, "shop")
    manifest = code_blocks("guides/login.md", "Kubernetes", "yaml")[0]
    result = api.kubectl("apply", "--validate=strict", "--warnings-as-errors", "--filename=-", stdin=manifest)
    assert result.returncode == 0, result.stderr


def test_token_does_not_delete_the_nodes_of_a_release(api):
    release = Release(api, CHART)
    with pytest.raises(ValueError, match="would delete the nodes"):
        release.upgrade("--set=sync.tokenSecret=mine")


def test_forgotten_token_starts_no_nodes(api):
    release = Release(api, CHART, "--set=sync.tokenSecret=mine")
    admit(api, "deployments", release.namespace)
    with pytest.raises(ValueError, match="would start a new, empty registry"):
        release.upgrade(IMAGE, reuse="--reset-values")
