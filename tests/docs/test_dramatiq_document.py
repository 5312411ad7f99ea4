"""Runs docs/programming/dramatiq.md as it is printed."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.manual_pages import page_text
from tests.support.real_processes import wait_until
from twisted_kv.blocking import Clerk
from twisted_kv.testing import RealStore

PAGE = page_text("dramatiq")
pytestmark = [pytest.mark.process, pytest.mark.long]


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    """A directory with the files of the page."""
    for text, name in re.findall(r"^```python\n(# (\S+)\n.*?)^```$", PAGE, re.DOTALL | re.MULTILINE):
        (tmp_path / name).write_text(text)
    return tmp_path


def test_its_test_passes(shop: Path) -> None:
    command = [sys.executable, "-m", "pytest", "-p", "twisted_kv.pytest_plugin", "-p", "no:cacheprovider"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    subprocess.run(command, cwd=shop, env=environment, timeout=120, check=True)


def test_its_worker_ships_an_order_and_makes_one_report(shop: Path, kv_store: RealStore) -> None:
    [worker_line], [cron_code] = re.findall(r"^dramatiq .*", PAGE, re.MULTILINE), re.findall(r'python -c "(.*)"', PAGE)
    with subprocess.Popen([sys.executable, "-m", *shlex.split(worker_line)], cwd=shop) as worker, Clerk() as clerk:
        try:
            for code in (cron_code, "import shop; shop.order(17, 'lamp')", cron_code):
                subprocess.run([sys.executable, "-c", code], cwd=shop, timeout=120, check=True)
            wait_until(lambda: not clerk.queue("default").count(), "the tasks are done")
        finally:
            worker.terminate()
        assert worker.wait(120) == 0
        reports = clerk.get("reports").split()
        assert clerk.get("shipped/lamp") == "1" and reports and len(reports) == len({*reports}), "one for each day"
