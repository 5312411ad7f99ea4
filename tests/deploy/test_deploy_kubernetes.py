"""The StatefulSets in docs/deploy/kubernetes, checked without a cluster."""

from __future__ import annotations

import shutil
import subprocess
from typing import Any

import pytest
import yaml
from deployed_server_checks import DEPLOY, check_join, check_no_secrets, check_peers, port_of, settings_of

from twisted_kv._version import __version__
from twisted_kv.server.twistd_service import STOP_SECONDS
from twisted_kv.server_settings import Settings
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


def servers() -> dict[str, Settings]:
    """Return host name of each pod → settings of its server."""
    found = {}
    for name, workload in SETS.items():
        first, count = workload["spec"]["ordinals"]["start"], workload["spec"]["replicas"]
        for ordinal in range(first, first + count):
            arguments = [text.replace("$(NODE)", str(ordinal)) for text in container(workload)["args"]]
            found[f"{name}-{ordinal}.{workload['spec']['serviceName']}"] = settings_of(arguments)
    return found


@pytest.fixture(params=SETS)
def workload(request: pytest.FixtureRequest) -> dict[str, Any]:
    return SETS[request.param]


def test_every_file_is_in_the_kustomization() -> None:
    there = {file.name for file in FOLDER.iterdir()}
    assert there == {*KUSTOMIZATION["resources"], "kustomization.yaml"}


def test_the_image_has_this_version() -> None:
    [image] = KUSTOMIZATION["images"]
    assert image["newTag"] == __version__
    assert {container(found)["image"] for found in [*SETS.values(), *of_kind("Job").values()]} == {image["name"]}


def test_the_servers_have_the_right_peers() -> None:
    check_peers(servers())


def test_the_join_has_all_groups() -> None:
    job = container(of_kind("Job")["kv-join"])
    [controllers] = [variable["value"] for variable in job["env"] if variable["name"] == "TWISTED_KV_CONTROLLERS"]
    check_join(job["args"], controllers, servers())


def test_the_node_number_is_the_index_of_the_pod(workload: dict[str, Any]) -> None:
    [variable] = container(workload)["env"]
    assert variable["name"] == "NODE"
    assert variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.labels['apps.kubernetes.io/pod-index']"


def test_peers_find_each_other_before_they_are_ready(workload: dict[str, Any]) -> None:
    """With ordered starts, or host names for ready pods only, the first pod would wait for the second for ever."""
    service = of_kind("Service")[workload["spec"]["serviceName"]]["spec"]
    assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)
    assert workload["spec"]["podManagementPolicy"] == "Parallel"
    [port], bound = service["ports"], ports(workload)
    assert port["port"] == bound[port["targetPort"]]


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
        name: {"path": path, "port": "web"} for name, path in paths.items()
    }
    for path in paths.values():
        assert path.encode() in INDEX
    assert settings_of([text.replace("$(NODE)", "1") for text in found["args"]]).web == f"tcp:{ports(workload)['web']}"


def test_data_is_on_a_persistent_volume(workload: dict[str, Any]) -> None:
    found = container(workload)
    [claim] = workload["spec"]["volumeClaimTemplates"]
    [mount] = [mount for mount in found["volumeMounts"] if mount["name"] == claim["metadata"]["name"]]
    [data] = {settings.data for name, settings in servers().items() if name.endswith(workload["metadata"]["name"])}
    assert str(data.parent) == mount["mountPath"]
    assert claim["spec"]["accessModes"] == ["ReadWriteOnce"]
    assert workload["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] > STOP_SECONDS


@pytest.mark.parametrize("name", [*SETS, *of_kind("Job")])
def test_pods_have_few_rights(name: str) -> None:
    workload = {**SETS, **of_kind("Job")}[name]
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


def test_the_network_policy() -> None:
    [policy] = of_kind("NetworkPolicy").values()
    label = policy["spec"]["podSelector"]["matchLabels"]
    for workload in SETS.values():
        assert workload["spec"]["template"]["metadata"]["labels"].items() >= label.items()
    [rule] = policy["spec"]["ingress"]
    assert {str(port["port"]) for port in rule["ports"]} == {port_of(settings) for settings in servers().values()}
    assert rule["from"][0]["podSelector"]["matchLabels"] == label


def test_there_are_no_secrets() -> None:
    for file in FOLDER.iterdir():
        check_no_secrets(file.read_text())
    assert not of_kind("Secret")


def test_objects_match_their_schemas() -> None:
    schemas = pytest.importorskip("kubernetes_validate", reason="needs kubernetes-validate (extra lint)")
    for found in OBJECTS:
        schemas.validate(found, "1.32", strict=True)
    broken = {**OBJECTS[0], "metadata": {"nmae": "x"}}
    with pytest.raises(schemas.ValidationError):
        schemas.validate(broken, "1.32", strict=True)


def test_kubectl_accepts_the_kustomization() -> None:
    kubectl = shutil.which("kubectl")
    if kubectl is None:
        pytest.skip("needs kubectl")
    ended = subprocess.run([kubectl, "kustomize", str(FOLDER)], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
    made = list(yaml.safe_load_all(ended.stdout))
    assert len(made) == len(OBJECTS)
    assert {found["metadata"]["namespace"] for found in made} == {KUSTOMIZATION["namespace"]}
