"""Runs the command lines of docs/deploy as one cluster: a host each as systemd, Compose and Kubernetes start it.

Paths and addresses are replaced, since all run on this machine.
"""

import re
from pathlib import Path

import pytest
import yaml

from tests.deploy.deployed_server_checks import DEPLOY, compose_services, pod_arguments
from tests.support.real_hosts import RealHosts, wait_until


@pytest.mark.long
@pytest.mark.process
def test_the_three_kinds_of_hosts_wait_for_a_token_and_form_a_cluster(tmp_path: Path) -> None:
    unit = re.findall(r"^ExecStart=.* --pidfile= (.*)$", (DEPLOY / "systemd" / "kv-host.service").read_text(), re.M)
    *_, stateful_set = yaml.safe_load_all((DEPLOY / "kubernetes" / "hosts.yaml").read_text())
    [container] = stateful_set["spec"]["template"]["spec"]["containers"]
    service = compose_services()["host-2"]
    lines = {1: unit[0].split(), 2: service["command"], 3: pod_arguments(container, "kv-host-2", "shop")}
    with RealHosts(tmp_path) as hosts:
        (tmp_path / "host.toml").write_text(f'address = "{hosts.address(1)}"\nservers = 1\n')
        for number, arguments in lines.items():
            here = {
                "/var/lib/twisted-kv/host": str(hosts.data(number)),
                "/(etc|run)/twisted-kv": str(tmp_path),
                "--address=.*": f"--address={hosts.address(number)}",
                "(--web=.*)": rf"\1:interface={hosts.address(number)}",
            }
            for pattern, replacement in here.items():
                arguments = [re.sub(pattern, replacement, each) for each in arguments]
            hosts.spawn(number, *arguments)
        wait_until(lambda: all("belongs to no cluster" in hosts.log(number) for number in lines), "all hosts wait")
        health_check = ["--data", hosts.data(2), *service["healthcheck"]["test"][2:]]
        assert hosts.run(*health_check) == "host waiting\n"
        hosts.kv("host", "init")
        (tmp_path / "token").write_text(hosts.kv("host", "token", "--valid-for", 31536000))
        assert all(len(servers) == 2 for servers in hosts.settle(1, 2, 3).values())
        assert hosts.run(*health_check, "--timeout", 60) == "host active\n"
