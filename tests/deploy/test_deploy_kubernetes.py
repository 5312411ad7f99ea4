"""The StatefulSet in docs/deploy/kubernetes, checked without a cluster."""

import shutil
import subprocess
from typing import Any

import pytest
import yaml

from tests.deploy.deployed_server_checks import DEPLOY, check_no_secrets, pod_arguments, settings_of
from twisted_kv._version import __version__
from twisted_kv.server.twistd_service import STOP_SECONDS
from twisted_kv.settings.server_settings import Settings
from twisted_kv.web.server import INDEX

FOLDER = DEPLOY / "kubernetes"
KUSTOMIZATION = yaml.safe_load((FOLDER / "kustomization.yaml").read_text())
OBJECTS: list[dict[str, Any]] = [
    found for name in KUSTOMIZATION["resources"] for found in yaml.safe_load_all((FOLDER / name).read_text())
]
LABEL = "app.kubernetes.io/name"


def of_kind(kind: str) -> dict[str, dict[str, Any]]:
    """Name → object."""
    return {found["metadata"]["name"]: found for found in OBJECTS if found["kind"] == kind}


SETS = of_kind("StatefulSet")


def container(workload: dict[str, Any]) -> dict[str, Any]:
    [found] = workload["spec"]["template"]["spec"]["containers"]
    return dict(found)


def ports(workload: dict[str, Any]) -> dict[str, int]:
    return {port["name"]: port["containerPort"] for port in container(workload)["ports"]}


def settings_in(workload: dict[str, Any]) -> Settings:
    return settings_of(pod_arguments(container(workload), "kv-host-0", "shop"))


@pytest.fixture(params=SETS)
def workload(request: pytest.FixtureRequest) -> dict[str, Any]:
    return SETS[request.param]


def test_every_file_is_in_the_kustomization() -> None:
    there = {file.name for file in FOLDER.iterdir()}
    assert there == {*KUSTOMIZATION["resources"], "kustomization.yaml"}


def test_the_image_has_this_version() -> None:
    [image] = KUSTOMIZATION["images"]
    assert image["newTag"] == __version__
    assert {container(found)["image"] for found in SETS.values()} == {image["name"]}


def test_the_address_of_a_host_is_the_name_of_its_pod(workload: dict[str, Any]) -> None:
    assert settings_in(workload).address == f"kv-host-0.{workload['spec']['serviceName']}.shop.svc"


def test_pods_start_before_the_token_exists(workload: dict[str, Any]) -> None:
    """Only a running host can make it. A mount with ``subPath`` would never get it."""
    file = settings_in(workload).join_file
    assert file is not None
    [mount] = [mount for mount in container(workload)["volumeMounts"] if mount["mountPath"] == str(file.parent)]
    [volume] = [each for each in workload["spec"]["template"]["spec"]["volumes"] if each["name"] == mount["name"]]
    assert volume["secret"]["optional"] and "subPath" not in mount
    assert (
        f"{volume['secret']['secretName']} --from-file={file.name}="
        in (DEPLOY.parent / "operate" / "deploy.md").read_text()
    )


def test_peers_find_each_other_before_they_are_ready(workload: dict[str, Any]) -> None:
    """With ordered starts, or host names for ready pods only, the first pod would wait for the second for ever."""
    service = of_kind("Service")[workload["spec"]["serviceName"]]["spec"]
    assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)
    assert workload["spec"]["podManagementPolicy"] == "Parallel"
    [port], bound = service["ports"], ports(workload)
    assert port["port"] == bound[port["targetPort"]]


def test_a_change_of_the_template_deletes_no_pod(workload: dict[str, Any]) -> None:
    """With parallel starts, a rolling update does not wait for pods that are down already."""
    assert workload["spec"]["updateStrategy"] == {"type": "OnDelete"}


def test_labels_and_selectors_agree(workload: dict[str, Any]) -> None:
    spec = workload["spec"]
    own = {LABEL: workload["metadata"]["name"]}
    assert spec["selector"]["matchLabels"] == own
    assert spec["template"]["metadata"]["labels"].items() >= own.items()
    assert of_kind("Service")[spec["serviceName"]]["spec"]["selector"] == own
    budget = of_kind("PodDisruptionBudget")[workload["metadata"]["name"]]["spec"]
    assert (budget["selector"]["matchLabels"], budget["maxUnavailable"]) == (own, 1)
    affinity = spec["template"]["spec"]["affinity"]["podAntiAffinity"]
    [term] = affinity["requiredDuringSchedulingIgnoredDuringExecution"]
    assert term["labelSelector"]["matchLabels"] == own
    assert term["topologyKey"] == "kubernetes.io/hostname"


def test_probes_use_http(workload: dict[str, Any]) -> None:
    """Each would use CPU time of the server.

    The liveness probe needs an answer only: a server that waits for its peers must not be restarted.
    """
    found = container(workload)
    paths = {"startup": "/livez", "liveness": "/livez", "readiness": "/readyz"}
    assert {name: found[f"{name}Probe"]["httpGet"] for name in paths} == {
        name: {"path": path, "port": "web", "scheme": "HTTPS"} for name, path in paths.items()
    }
    for path in paths.values():
        assert path.encode() in INDEX
    assert settings_in(workload).web == f"tcp:{ports(workload)['web']}"


def test_data_is_on_a_persistent_volume(workload: dict[str, Any]) -> None:
    found = container(workload)
    [claim] = workload["spec"]["volumeClaimTemplates"]
    [mount] = [mount for mount in found["volumeMounts"] if mount["name"] == claim["metadata"]["name"]]
    assert str(settings_in(workload).data.parent) == mount["mountPath"]
    assert claim["spec"]["accessModes"] == ["ReadWriteOnce"]
    assert workload["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] > STOP_SECONDS


def test_pods_have_few_rights(workload: dict[str, Any]) -> None:
    pod = workload["spec"]["template"]["spec"]
    assert pod["securityContext"]["runAsNonRoot"] is True
    assert pod["securityContext"]["runAsUser"] > 0
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert pod["automountServiceAccountToken"] is False
    assert not pod.keys() & {"hostNetwork", "hostPID", "hostIPC"}
    allowed = container(workload)["securityContext"]
    assert (allowed["allowPrivilegeEscalation"], allowed["readOnlyRootFilesystem"]) == (False, True)
    assert allowed["capabilities"] == {"drop": ["ALL"]}
    assert "memory" in container(workload)["resources"]["limits"]


def test_there_are_no_secrets() -> None:
    for file in FOLDER.iterdir():
        check_no_secrets(file.read_text())
    assert not of_kind("Secret")


@pytest.mark.slow
def test_objects_match_their_schemas() -> None:
    schemas = pytest.importorskip("kubernetes_validate", reason="needs kubernetes-validate (extra lint)")
    for found in OBJECTS:
        schemas.validate(found, "1.32", strict=True)
    broken = {**OBJECTS[0], "metadata": {"nmae": "x"}}
    with pytest.raises(schemas.ValidationError):
        schemas.validate(broken, "1.32", strict=True)


@pytest.mark.slow
def test_kubectl_accepts_the_kustomization() -> None:
    kubectl = shutil.which("kubectl")
    if kubectl is None:
        pytest.skip("needs kubectl")
    ended = subprocess.run([kubectl, "kustomize", str(FOLDER)], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
    made = list(yaml.safe_load_all(ended.stdout))
    assert len(made) == len(OBJECTS)
    assert {found["metadata"]["namespace"] for found in made} == {KUSTOMIZATION["namespace"]}
