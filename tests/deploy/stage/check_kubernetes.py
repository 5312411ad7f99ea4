"""Follows "Kubernetes" in docs/operate/deploy.md, except for backups, with a real kubectl and API server.

There is no kubelet: this module runs the pods' containers, delivers the token, and replaces ``kubectl exec``.
"""

import json
import shlex
import sys
import tomllib
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deploy.deployed_server_checks import pod_arguments, settings_of
from tests.deploy.manual_steps import KUBERNETES, steps
from tests.deploy.stage.containers import VOLUMES, Container
from tests.deploy.stage.sandbox import FILES, RUN, check_log, in_background, log_of, run
from tests.listeners.etcd.run_kubernetes import ApiServer

NAMESPACE = "twisted-kv"
PROGRAMS = FILES / "kubernetes" / "bin"


@pytest.fixture
def kubectl() -> Iterator[str]:
    """Return the kubectl command for an API server whose namespace warns about pods that are not ``restricted``."""
    twistd = Path(sys.executable).with_name("twistd")
    run(in_background("etcd", f"cd /run; {twistd} -n kv-node --data etcd --etcd tcp:2379:interface=127.0.0.1"))
    server = ApiServer(str(PROGRAMS / "kube-apiserver"), RUN, [2379])
    with server.running():
        command = (
            f"{PROGRAMS}/kubectl --kubeconfig=/dev/null --cache-dir=/run/kubectl --namespace={NAMESPACE}"
            f" --server=https://127.0.0.1:{server._port} --token={server._token}"
            " --certificate-authority=/run/certs/apiserver.crt --warnings-as-errors"
        )
        run(f"{command} create namespace {NAMESPACE}")
        run(f"{command} label namespace {NAMESPACE} pod-security.kubernetes.io/warn=restricted")
        yield command


def test_the_pods_form_a_cluster_and_the_steps_can_be_repeated(kubectl: str) -> None:
    create, add_application, _ = steps(KUBERNETES)
    run(create.splitlines()[0].replace("kubectl", kubectl))
    stateful_set = json.loads(run(f"{kubectl} get statefulset kv-host -o json"))["spec"]
    [spec] = stateful_set["template"]["spec"]["containers"]
    environment = {each["name"]: each["value"] for each in spec["env"] if "value" in each}
    pods, starts = [], []
    for number in range(stateful_set["replicas"]):
        arguments = pod_arguments(spec, f"kv-host-{number}", NAMESPACE)
        volumes = [f"{each['name']}-{number}:{each['mountPath']}" for each in spec["volumeMounts"]]
        pods.append(Container(settings_of(arguments).address, number + 1, environment, volumes))
        starts.append(pods[-1].start_command(arguments))

    # The pods start only after the first attempt to enter one has failed.
    shell = f"""
        kubectl() {{
            if [ "${{*:1:3}}" != "exec kv-host-0 --" ]; then
                {kubectl} "$@"
            elif [ -e /run/{pods[0].name}.pid ]; then
                {pods[0].enter} "${{@:4}}"
            else
                {"; ".join(starts)}
                return 1
            fi
        }}
    """
    deliver = f"""
        until {kubectl} get secret kv-token -o jsonpath={{.data.token}} | base64 -d >/run/token; do sleep 1; done
        for volume in {VOLUMES}/token-*; do ln /run/token "$volume"; done
    """
    run(in_background("secrets", deliver))

    def secret(name: str, key: str) -> str:
        return b64decode(json.loads(run(f"{kubectl} get secret {name} -o json"))["data"][key]).decode()

    assert "survives the failure of any one host" in run(shell + create + add_application)
    token, credentials = secret("kv-token", "token"), secret("shop", "shop.toml")
    again = "".join(line for line in create.splitlines(keepends=True) if "# first time only" not in line)
    run(shell + again + add_application)
    assert secret("kv-token", "token").strip() not in (token.strip(), "")
    assert tomllib.loads(secret("shop", "shop.toml"))["secret"] != tomllib.loads(credentials)["secret"]
    pods[1].run(f"""
        umask 077; printf %s {shlex.quote(secret("shop", "shop.toml"))} >/tmp/shop.toml
        unset TWISTED_KV_DATA
        TWISTED_KV_CREDENTIALS=/tmp/shop.toml twisted-kv --timeout 120 put shop/greeting hello
    """)

    ports = {each["name"]: each["containerPort"] for each in spec["ports"]}
    # Like a kubelet, this neither presents nor verifies a certificate.
    get = "import ssl, sys, urllib.request as r; r.urlopen(sys.argv[1], context=ssl._create_unverified_context())"
    for pod in pods:
        for probe in (spec[f"{kind}Probe"]["httpGet"] for kind in ("startup", "liveness", "readiness")):
            url = f"{probe['scheme']}://{pod.name}:{ports[probe['port']]}{probe['path']}"
            pods[0].run(f"until python -c '{get}' {url}; do sleep 1; done")
        check_log(log_of(pod.name))
