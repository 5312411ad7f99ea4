"""Tests do not depend on the shell that starts them."""

import os
import signal
import subprocess

import pytest

from tests.support.programs import python

REPORT = """
import tests.conftest, os, signal
print(signal.getsignal(signal.SIGINT) is signal.default_int_handler, [name for name in os.environ if "KV_" in name])
"""


@pytest.mark.process
def test_a_background_job_of_a_shell_with_its_own_cluster() -> None:
    """Such a job ignores SIGINT. Without this, tests that send it fail, and others use a cluster that may be real."""
    names = "CONTROLLERS TLS_CA TLS_CERT TLS_KEY TLS_LABEL USER SECRET_FILE SEED"
    environment = os.environ | {f"TWISTED_KV_{name}": "1" for name in names.split()}
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        started = subprocess.run(python("-c", REPORT), env=environment, capture_output=True, text=True)
    finally:
        signal.signal(signal.SIGINT, before)
    assert (started.stdout, started.stderr) == ("True ['TWISTED_KV_SEED']\n", "")
