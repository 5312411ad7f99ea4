"""Follows "systemd" in docs/operate/deploy.md on three machines."""

from tests.deploy.manual_steps import SYSTEMD, steps
from tests.deploy.stage.machines import Machine
from tests.deploy.stage.sandbox import check_log


def test_three_hosts_form_a_cluster_and_return_after_a_crash_and_a_reboot() -> None:
    install, create = steps(SYSTEMD)
    first, second, third = machines = [Machine(f"machine-{number}", number) for number in (1, 2, 3)]
    first.run(install)
    for machine, address in ((second, "10.0.0.2"), (third, "10.0.0.3")):
        first.copy_packages_to(machine)
        machine.run(install.replace("10.0.0.1", address))
    assert "survives the failure of any one host" in first.run(create)

    kv = f"{create.splitlines()[0]}; twisted-kv --timeout 120"
    first.run(f"{kv} put greeting hello")
    second.check_restart("kv-host", "KILL")
    third.reboot()
    for machine in machines:
        machine.run(f"until {kv} probe --serving; do sleep 1; done")
    first.check_clean_stop("kv-host")
    assert third.run(f"{kv} get greeting") == "hello"
    for machine in machines:
        check_log(machine.journal())
