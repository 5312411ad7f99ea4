"""Follows "Containers" in docs/operate/deploy.md. A shell function replaces ``docker compose``."""

import re
from functools import partial

from tests.deploy.deployed_server_checks import compose_services
from tests.deploy.manual_steps import CONTAINERS, steps
from tests.deploy.stage.containers import IMAGE, Container
from tests.deploy.stage.sandbox import check_log, log_of, run
from tests.support.real_processes import wait_until


def test_the_default_command_serves_and_passes_the_health_check() -> None:
    node = Container("node", 9, {}, [f"node:{path}" for path in IMAGE["Volumes"]])
    assert node.run("id -u") == "10001\n"
    assert not node.is_healthy()
    run(node.start_command(IMAGE["Cmd"]))
    wait_until(node.is_healthy, "the node is healthy")
    assert node.run("twisted-kv --timeout 120 put greeting hello; twisted-kv --timeout 120 get greeting") == "hello"
    check_log(log_of(node.name))


def test_the_compose_services_form_a_cluster_and_back_it_up() -> None:
    services = compose_services()
    hosts = {
        name: Container(name, number, service["environment"], service["volumes"])
        for number, (name, service) in enumerate(services.items(), 1)
    }
    docker = f"""
        docker() {{
            test -f "$COMPOSE_FILE"
            case $* in
            "compose up "*) {"; ".join(hosts[name].start_command(services[name]["command"]) for name in hosts)} ;;
            "compose exec host-1 "*) {hosts["host-1"].enter} "${{@:4}}" ;;
            *) return 2 ;;
            esac
        }}
    """
    [create] = steps(CONTAINERS)
    assert "survives the failure of any one host" in run(docker + create)
    [backups] = re.findall(r"--backup-to (\S+)", create)
    hosts["host-3"].run(f"until twisted-kv verify-backup {backups}; do sleep 1; done")
    for name, host in hosts.items():
        wait_until(host.is_healthy, "the image's health check passes")
        wait_until(partial(host.is_healthy, services[name]["healthcheck"]["test"]), "the Compose health check passes")
        check_log(log_of(name))
