"""What the Helm chart renders when the nodes run outside Kubernetes."""

import base64

import pytest
import yaml

from harness.dev.manifests import CHART, helm

pytestmark = pytest.mark.system

TOKEN = "sync.token=discovery-login-hidden"


def render(*values):
    options = [f"--set={value}" for value in ("image.repository=example/discovery", *values)]
    objects = filter(None, yaml.safe_load_all(helm("template", "discovery", str(CHART), *options)))
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in objects}


def pod_template(objects):
    return objects["Deployment/discovery-sync"]["spec"]["template"]


def test_token_gives_only_the_objects_of_the_sync():
    objects = render(TOKEN, "sync.export={shop}")
    assert {each["metadata"]["labels"]["app.kubernetes.io/component"] for each in objects.values()} == {"sync"}
    assert base64.b64decode(objects["Secret/discovery-sync-login"]["data"]["token"]) == b"discovery-login-hidden"
    assert "hidden" not in str(objects)


def test_new_token_replaces_the_pods():
    assert pod_template(render(TOKEN)) != pod_template(render(f"{TOKEN}2"))


def test_existing_secret_is_mounted():
    objects = render("sync.tokenSecret=mine")
    assert pod_template(objects)["spec"]["volumes"][0]["secret"]["secretName"] == "mine"
    assert "Secret/discovery-sync-login" not in objects


def test_token_may_be_emptied_in_favor_of_a_secret():
    assert render("sync.token=", "sync.tokenSecret=mine") == render("sync.tokenSecret=mine")


def test_service_monitor_scrapes_only_the_sync():
    objects = render(TOKEN, "serviceMonitor.enabled=true")
    assert [each["port"] for each in objects["ServiceMonitor/discovery"]["spec"]["endpoints"]] == ["sync"]
    assert "Service/discovery-node-metrics" not in objects


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ("sync.token=", "sync.token is empty"),
        ("sync.tokenSecret=", "sync.tokenSecret is empty"),
        ("sync.token=discovery-edge-hidden", "not a login token"),
        ("sync.tokenSecret=discovery-login-Whidden", "must be the name of a Secret"),
        (f"{TOKEN},sync.tokenSecret=mine", "exclude each other"),
        (f"{TOKEN},sync.enabled=false", "needs sync.enabled"),
        (f"{TOKEN},nodes=5", "nodes is for the nodes"),
        (f"{TOKEN},tls.enabled=false", "tls.enabled is for the nodes"),
        (f"{TOKEN},clientNamespaces={{shop}}", "clientNamespaces is for the nodes"),
        (f"{TOKEN},resources.limits.memory=1Gi", "use sync.resources"),
    ],
)
def test_mistake_is_refused_without_quoting_the_token(values, message):
    with pytest.raises(ValueError, match=message) as error:
        render(values)
    assert "hidden" not in str(error.value)
