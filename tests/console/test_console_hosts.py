"""The console of a real cluster of hosts with TLS, in a real browser."""

import re
from pathlib import Path
from typing import Any

import pytest

from tests.support.real_hosts import LIMIT_SECONDS, RealHosts
from tests.support.real_processes import wait_until
from twisted_kv.blocking import Clerk
from twisted_kv.operations.admin.local_cluster import free_ports

pytestmark = [pytest.mark.console, pytest.mark.process]

MARKUP = "<img src=x onerror=alert(1)>"


def test_a_throttled_user_is_named_only_after_a_login(console: Any, tmp_path: Path) -> None:
    with RealHosts(tmp_path) as hosts:
        hosts.found(host_options=("--web", f"tcp:9100:interface={hosts.address(1)}"))
        password = hosts.kv("user", "set", "root", "--admin", "--new-secret").split()[-1]
        hosts.kv("user", "set", "flooder", "--app", "shop", "--out", tmp_path / "shop.toml")
        hosts.kv("user", "edit", "flooder", "--rate", 20)
        page = console(f"https://{hosts.address(1)}:9100/console/", ignore_https_errors=True)
        page.set_default_timeout(1000 * LIMIT_SECONDS)
        with Clerk(credentials=tmp_path / "shop.toml") as clerk:

            def flood() -> None:
                for number in range(50):
                    clerk.put(f"shop/{number}", "", timeout=LIMIT_SECONDS)

            flood()
            page.wait_for_selector(".group")
            assert "flooder" not in page.content()
            page.locator("#enter").click()
            page.locator("#name").fill("root")
            page.locator("#secret").fill(password)
            page.locator("#login-do").click()
            shown = "flooder (throttled to 20 keys/s per group)"
            wait_until(lambda: flood() or shown in page.locator("#busy-users").inner_text(), "the user is throttled")
        metrics = page.request.get(f"https://{hosts.address(1)}:9100/metrics").text()
        assert re.search(r'twisted_kv_throttled_requests_total\{.*user="flooder".*\} [1-9]', metrics)
        page.close()  # before its host ends


@pytest.mark.may_log("409")
def test_one_console_shows_and_changes_the_whole_cluster(console: Any, tmp_path: Path) -> None:
    with RealHosts(tmp_path) as hosts:
        token = hosts.found("--replicas", 2, "--replace-after", -1)
        # This host runs no member of a group.
        hosts.start(2, "--join", token, "--zone", "b", "--web", f"tcp:9100:interface={hosts.address(2)}", servers=0)
        hosts.start(3, "--join", token)
        hosts.settle(1, 2, 3)
        hosts.kv("put", MARKUP, "value")
        password = hosts.kv("user", "set", "root", "--admin", "--new-secret").split()[-1]
        page = console(f"https://{hosts.address(2)}:9100/console/", ignore_https_errors=True)
        page.set_default_timeout(1000 * LIMIT_SECONDS)

        def row(number: int) -> Any:
            return page.locator(".host").filter(has_text=hosts.address(number))

        # Nobody was watching when the host joined.
        page.wait_for_selector(f'#history li:has-text("{hosts.address(3)} has joined")')
        assert row(2).locator("td").all_inner_texts()[:4] == [hosts.address(2), "b", "active", "0"]
        assert "group-1-" in row(3).inner_text()
        assert page.locator(".host button:visible").count() == 0

        page.locator("#enter").click()
        page.locator("#name").fill("root")
        page.locator("#secret").fill(password)
        page.locator("#login-do").click()
        page.get_by_role("button", name="Show keys").click()
        page.locator("#keys").get_by_text(MARKUP).wait_for()
        scan, users = page.get_by_role("button", name="Show keys"), page.locator("#busy-users")
        wait_until(lambda: scan.click() or "root" in users.inner_text(), "the user is listed", poll_seconds=1)
        assert page.locator("main img").count() == 0
        assert page.locator(".group").count() == 2 and page.locator(".group button:visible").count() == 0

        row(3).get_by_role("button").click()
        page.locator("#plan-do").click()
        page.wait_for_selector('#plan-wrong:has-text("cannot be removed")')
        page.keyboard.press("Escape")

        hosts.kill(3)
        page.wait_for_selector(f'#troubles li:has-text("host {hosts.address(3)} is silent")')
        hosts.start(4, "--join", token)
        row(4).wait_for()
        page.screenshot(path=tmp_path / "silent.png", full_page=True)
        row(3).get_by_role("button").click()
        page.locator("#plan-do").click()
        row(3).wait_for(state="detached")
        page.wait_for_selector(f'#history li:has-text("let {hosts.address(3)} leave")')
        assert len(hosts.settle(1, 2, 4)[4]) == 2
        assert "root" in hosts.kv("audit", "--last", 1)
        page.close()  # before its host ends


def test_a_node_shows_its_restorable_times_and_a_problem_with_its_backups(console: Any, real_servers: Any) -> None:
    folder, [port] = real_servers.path / "backups", free_ports(1)
    real_servers.start_node("--backup-to", folder, "--web", f"tcp:{port}:interface=127.0.0.1")
    wait_until(lambda: "Metrics and console at" in real_servers.log("node"), "the console is served")
    page = console(f"http://127.0.0.1:{port}/console/")
    wait_until(lambda: "is not a directory" in page.locator("#troubles").text_content(), "the problem is shown")
    folder.mkdir()
    wait_until(lambda: "can be restored." in page.locator("#backups").inner_text(), "the range is shown")
    wait_until(page.locator("#attention").is_hidden, "the problem has gone")
    page.close()  # before the node is killed, which the page would log
