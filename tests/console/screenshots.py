"""Makes the screenshots of docs/operate/console.md: a real cluster of hosts under load, then while a host is removed.

Needs the same programs as the tests of the console.

python -m tests.console.screenshots [FOLDER]
"""

import json
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.console.browser import missing, opened
from tests.support.real_hosts import RealHosts

SCREENSHOTS = Path(__file__).resolve().parent.parent.parent / "docs" / "pictures"
WIDE = {"width": 1160, "height": 900}
LIVE = '#live[data-state="live"]'


class Camera:
    """Makes screenshots of one console."""

    def __init__(self, browser: Any, address: str, folder: Path) -> None:
        self._browser = browser
        self._address = address
        self._folder = folder

    def page(self) -> Any:
        page = self._browser.new_context(viewport=WIDE, color_scheme="light", reduced_motion="reduce").new_page()
        page.set_default_timeout(300_000)
        page.goto(self._address)
        page.wait_for_selector(LIVE)
        page.wait_for_selector(".cell")
        return page

    def take(self, page: Any, name: str, state: str) -> None:
        """Wait for a selector: on a busy machine, the console reports blocked servers for a while."""
        page.wait_for_selector(state, state="attached")
        path = self._folder / f"console-{name}.png"
        page.screenshot(path=path)
        sys.stdout.write(f"{path}: {path.stat().st_size // 1000} kB\n")


def load(hosts: RealHosts, count: int, size: int) -> None:
    """Write this number of values of this size."""
    lines = [json.dumps({"key": f"key {number}", "value": "x" * size}) + "\n" for number in range(count)]
    hosts.kv("load", "-", input="".join(lines))


def take_all(hosts: RealHosts, browser: Any, folder: Path) -> None:
    """Bring the cluster into each state, and make its screenshot."""
    hosts.start(1, "--zone", "a", "--web", f"tcp:9100:interface={hosts.address(1)}", "--insecure", servers=2)
    token = hosts.kv("host", "init", "--shards", 64).splitlines()[-1]
    for number, zone in ((2, "b"), (3, "c"), (4, "c")):
        hosts.start(number, "--zone", zone, "--join", token, "--insecure", servers=2)
    hosts.settle(1, 2, 3, 4)
    load(hosts, 1000, 20_000)
    camera = Camera(browser, f"http://{hosts.address(1)}:9100/console/", folder)
    page = camera.page()
    bench = [sys.executable, "-m", "twisted_kv.cli", "--data", str(hosts.data(1)), "bench", "--seconds", "600"]
    with subprocess.Popen([*bench, "--clients", "1"], stdout=subprocess.DEVNULL) as running:
        try:
            page.wait_for_selector('#figures div:has-text("operations/s") dd:text-matches("[1-9]")')
            page.get_by_role("button", name="Enable access").click()
            page.locator("#login-do").click()
            page.wait_for_selector(".host button")
            page.wait_for_selector("#busy-users td")
            page.wait_for_selector('#latency path[d^="M5"]')  # the lines span half of the plot
            camera.take(page, "light", "#attention[hidden]")
        finally:
            running.terminate()
    page.locator(".host button").last.click()
    page.locator("#plan-do").click()
    page.wait_for_selector('.host:has-text("leaving")')
    camera.take(page, "migration", "main:has(#attention[hidden]):has(#steps li)")


def main() -> int:
    reason = missing()
    if reason is not None:
        sys.stderr.write(f"{reason}\n")
        return 1
    folder = Path(sys.argv[1]) if len(sys.argv) > 1 else SCREENSHOTS
    folder.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory() as directory, opened() as browser, RealHosts(directory, "127.0.1") as hosts:
        take_all(hosts, browser, folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
