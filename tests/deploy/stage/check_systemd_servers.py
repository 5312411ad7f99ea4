"""Follows "On three machines" in docs/controllers-and-groups/by-hand.md, with a fourth for the administrator."""

import re

from tests.deploy.manual_steps import THREE_MACHINES, steps
from tests.deploy.stage.machines import Machine
from tests.deploy.stage.sandbox import check_log

ACTIVATE = "source /opt/twisted-kv/bin/activate\n"


def test_controllers_groups_and_a_node_run_in_their_units() -> None:
    describe, distribute, install, join = steps(THREE_MACHINES)
    [options] = re.findall(r"^```toml\n\[options\]\n(.*?)^```$", THREE_MACHINES, re.DOTALL | re.MULTILINE)
    alpha, beta, gamma = machines = [Machine("alpha", 1), Machine("beta", 2), Machine("gamma", 3)]
    admin = Machine("admin", 4)
    admin.run(install.splitlines()[0])
    admin.run(ACTIVATE + describe)
    description = admin.root / "clone" / "cluster.toml"
    description.write_text(description.read_text().replace("insecure = true\n", options))
    admin.run(ACTIVATE + distribute)
    for machine in machines:
        admin.copy_packages_to(machine)
        machine.run(install)
    admin.run(ACTIVATE + join)

    kv = ACTIVATE + "".join(re.findall(r"^export .*\n", join, re.MULTILINE)) + "twisted-kv --timeout 120"
    admin.run(f"{kv} put greeting hello")
    beta.check_restart("kv-controller@controller-2", "KILL")
    beta.check_restart("kv-group@group-100-2", "KILL")
    gamma.reboot()
    admin.run(
        f"for each in tls:10.0.0.{{2,3}}:7{{0,1,2}}01; do until {kv} probe --serving $each; do sleep 1; done; done"
    )
    for unit in ("kv-controller@controller-1", "kv-group@group-100-1", "kv-group@group-101-1"):
        alpha.check_clean_stop(unit)
    assert admin.run(f"{kv} get greeting") == "hello"
    for machine in machines:
        check_log(machine.journal())
    check_socket_and_watchdog(alpha)


def check_socket_and_watchdog(machine: Machine) -> None:
    [listen] = re.findall(r'`(listen = "systemd:.*?")`', THREE_MACHINES)
    (machine.root / "etc/twisted-kv/single.toml").write_text(f'data = "/var/lib/twisted-kv/single"\n{listen}\n')
    machine.run("systemctl enable --now kv-node@single.socket")
    assert machine.show("kv-node@single", "ActiveState") == "inactive"
    machine.run(ACTIVATE + "twisted-kv --timeout 120 put note kept")
    check_log(machine.journal())
    machine.check_restart("kv-node@single", "STOP")
    assert "Watchdog timeout" in machine.journal()
    assert machine.run(ACTIVATE + "twisted-kv --timeout 120 get note") == "kept"
